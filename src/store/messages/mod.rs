//! The statements that store and read messages: partitions, their segments, and the hashes of transaction ids.

pub mod append_statements;
pub mod commits;
pub(super) mod created;
pub mod group_replays;
pub mod hashes;
pub mod partition_pages;
pub mod partition_reads;
pub mod partitions;
pub mod scan_marks;
pub mod segments;
pub mod shared;
