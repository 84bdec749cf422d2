//! What operators change: groups, dead letters, maintenance switches.

pub mod audit;
pub mod dead_letters;
pub mod groups;
pub mod letter_jobs;
pub mod maintenance;
pub mod moves;
