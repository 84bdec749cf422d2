//! The SQL of unordered queues (`docs/internals/decisions/jobs.md`).
//!
//! `queen.deliveries` has one row for each message that a group has received and not finished. A message is finished if
//! its offset is at most the cursor's `handed_out` and it has no row. Reports and retention learn that through
//! `queen.positions`.
//!
//! No row is due before its cursor's `next_due`, so a statement that makes a row due earlier must call
//! `queen.note_due`. That waits for the cursor while rows are locked. It cannot deadlock with a pop, which skips locked
//! rows, and a seek gives up after 100 ms.

pub mod changes;
pub mod checks;
pub mod counts;
pub mod leases;
pub mod receipts;
pub mod send_keys;
pub mod takes;
pub mod waiting;

/// The label of these statements in the metrics.
const DURING: &str = "unordered deliveries";
