//! Routes that change queues, groups, dead letters and switches.

pub mod audit;
pub mod dead_letters;
pub mod groups;
pub mod letter_jobs;
pub mod limits;
pub mod maintenance;
pub mod moves;
pub mod queues;
pub mod state_switches;
pub mod transfer;
