//! Wakes consumers after a commit, and exchanges notifications with the other brokers on the same database.

pub mod announcer;
mod catch_up;
pub mod group_caches;
pub mod message;
pub mod peers;
pub mod presence;
mod sending;
mod switch_rounds;
pub mod wake_up;
