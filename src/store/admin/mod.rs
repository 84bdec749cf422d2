//! What operators change: dead letters, cursors, switches.

pub mod audit;
pub mod dead_letters;
pub mod letter_jobs;
pub mod queues;
pub mod seek_preview;
pub mod seeks;
pub mod switches;
