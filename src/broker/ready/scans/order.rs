//! Orders the partitions that a group's first scan finds, so that a catch-up serves the oldest messages first, before they expire.
//!
//! The scan reads partitions by name, and pops are served meanwhile. It therefore sorts the ready partitions again
//! whenever its findings have grown by a quarter, and at its end.

use crate::broker::ready::index::ReadyGroup;
use crate::store::messages::partition_pages::Backlog;

/// Partitions whose messages are about this close in age keep the order in which they were found.
const EQUAL_MILLIS: i64 = 1_000;
/// Only this many of the oldest partitions are ordered, which bounds the memory.
const ORDERED_MAX: usize = 1 << 20;

pub fn sort_by_age(backlogs: &mut [Backlog]) {
    let oldest = backlogs.iter().map(|backlog| backlog.since).min().unwrap_or(0);
    backlogs.sort_by_key(|backlog| (backlog.since - oldest) / EQUAL_MILLIS);
}

#[derive(Debug, Default)]
pub struct AgeOrder {
    found: Vec<Backlog>,
    /// How many of them are in order in the ready index.
    ordered: usize,
}

impl AgeOrder {
    /// Adds a page that has been listed in the order of [`sort_by_age`].
    pub fn add(&mut self, page: &[Backlog]) {
        if self.found.is_empty() {
            self.ordered = page.len();
        }
        self.found.extend(page);
    }

    pub fn apply(&mut self, group: &ReadyGroup, is_complete: bool) {
        if self.found.len() > self.ordered + if is_complete { 0 } else { self.ordered / 4 } {
            sort_by_age(&mut self.found);
            self.found.truncate(ORDERED_MAX);
            self.ordered = self.found.len();
            group.state().serve_first(self.found.iter().map(|backlog| backlog.partition));
        }
    }
}
