//! Reads from the database what no event has reported. The [`scanner`] runs the *scans*, which search a whole queue for a group's
//! unread messages (`scan.rs`). They pass their findings to the [`checker`], which also serves partitions that are in doubt.
//!
//! - A group's first scan runs in a task of its own, and pops are served while it runs, oldest first (`order.rs`).
//! - Later scans find messages whose notification was lost (`rescans.rs`).
//! - Queues with many partitions have their own schedule (`schedule.rs`).

pub mod checker;
mod order;
pub mod rescans;
mod scan;
pub mod scanner;
pub mod schedule;
