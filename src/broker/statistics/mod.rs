//! What the rooms count, summed up for status pages: counters in memory, minutes and snapshots in the database.

pub mod counters;
mod group_lags;
pub mod minutes;
pub mod snapshots;
pub mod watched_queues;
