//! The statements that lease and move the cursors of ordered queues.

pub mod acks;
pub mod claims;
