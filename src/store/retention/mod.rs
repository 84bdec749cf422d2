//! The statements of retention, which finds expired data by age and deletes it in short steps.

pub mod age_lists;
pub mod age_scan;
pub mod empty_partitions;
pub mod history;
pub mod recheck;
pub mod spool_hashes;
pub mod steps;
