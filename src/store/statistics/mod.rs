//! Snapshots of queues and what was counted by minute.

pub mod backlog;
pub mod group_minutes;
pub mod minutes;
pub mod sizes;
pub mod snapshots;
pub mod watched_queues;
