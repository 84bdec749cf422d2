//! The database goes away, or breaks in the middle of a commit.
//!
//! What is judged is the answer against the rows: success is never told without a commit, and nothing is told twice.

mod acks;
mod auto_acks;
mod deduplication;
pub mod hanging_commits;
mod lost_history;
mod outage;
mod overtaken;
mod pops;
mod processes;
mod pushes;
mod unmet;
mod wrong_clock;
