//! Segments, the hashes of their transaction ids, and the partitions that they lie in.

pub mod commits;
pub mod group_replays;
pub mod guarded;
pub mod hashes;
pub mod partition_pages;
pub mod partitions;
pub mod segments;
