//! The statements that compute and store statistics: the message counts of each queue, and per-minute counters.

pub mod census;
pub mod consumers;
pub mod group_minutes;
pub mod group_stats;
pub mod growth;
pub mod lease_acks;
pub mod minutes;
pub mod schedule;
pub mod sizes;
mod turns;
pub mod watched_queues;
