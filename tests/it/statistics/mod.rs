//! What is shown is what happened.

mod figures;
mod job_problems;
mod label_values;
mod problems;
mod waits;
mod watched_queues;
