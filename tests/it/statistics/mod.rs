//! What is shown is what happened.

mod figures;
mod label_values;
mod problems;
mod watched_queues;
