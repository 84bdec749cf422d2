//! What is shown is what happened.

mod census;
mod costs;
mod figures;
mod job_problems;
mod label_values;
mod problems;
mod waits;
mod watched_queues;

pub use census::count;
pub use job_problems::problems as problems_of;
