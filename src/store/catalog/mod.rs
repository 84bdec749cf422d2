//! Queues, consumer groups and their labels, and where a group stands that has not read yet.

pub mod group_contacts;
pub mod groups;
pub mod labels;
pub(in crate::store) mod new_rows;
pub mod owners;
pub mod positions;
pub mod queues;
pub mod removals;
pub mod subscriptions;
