//! Routes that read queues, groups, messages and their history.

pub mod analytics;
pub mod changed_partitions;
pub mod fetch;
pub mod groups;
pub mod messages;
pub mod partitions;
pub mod problems;
pub mod resources;
pub mod retention;
pub mod search;
pub mod status;
pub mod tail;
pub mod traces;
pub mod window;
pub mod workload;
