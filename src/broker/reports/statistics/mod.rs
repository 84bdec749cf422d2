//! The stored statistics: the census of each queue's backlog, and the counts per minute.

pub mod census;
pub mod minutes;
pub mod snapshots;
