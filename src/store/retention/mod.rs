//! What is too old, found by age and deleted in steps.

pub mod age_lists;
pub mod age_walk;
pub mod empty_partitions;
pub mod history;
pub mod recheck;
pub mod steps;
pub mod windows;
