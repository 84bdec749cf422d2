//! Statistics for status pages and metrics: counters in memory, and per-minute statistics and queue snapshots in the
//! database.

pub mod consumers;
pub mod counters;
mod group_lags;
pub mod minutes;
pub mod recent_pops;
pub mod reuse;
pub mod snapshots;
pub mod totals;
pub mod watched_queues;
