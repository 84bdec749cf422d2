//! Read-only queries for listings, status pages, analytics and the web console.

pub mod changed_partitions;
pub mod console;
pub mod cursor_lags;
pub mod cursors;
pub mod database;
pub mod doctor;
pub mod groups;
pub mod history;
pub mod letter_bursts;
pub mod log;
pub mod messages;
pub mod progress;
pub mod queues;
pub mod spellings;
pub mod state;
pub mod traces;
pub mod trends;
pub mod vacuum;
pub mod waits;
