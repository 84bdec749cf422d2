//! What pushes, pops and acks record in memory about themselves. `reports` reads it.

pub mod consumers;
pub mod counters;
pub mod recent_pops;
pub mod totals;
pub mod watched_queues;
