//! The SQL that finds and creates queues and consumer groups, and that computes a group's position in a partition.

pub mod filters;
pub mod groups;
pub mod holders;
pub mod labels;
pub mod owners;
pub mod pauses;
pub mod profile;
pub mod queues;
pub mod registrations;
pub(in crate::store) mod sought_groups;
pub mod subscriptions;
