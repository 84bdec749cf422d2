//! Statistics for status pages and metrics: counters in memory, and per-minute statistics and queue snapshots in the
//! database.

pub mod census;
pub mod consumers;
pub mod counters;
pub mod minutes;
pub mod recent_pops;
pub mod snapshots;
pub mod totals;
pub mod watched_queues;
