//! Keeps storage bounded: the sizes of limited queues, the expiry of dead letters and groups, and disk space.

pub mod compaction;
mod disk;
pub mod expiry;
pub mod queue_usage;
