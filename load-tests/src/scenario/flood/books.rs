//! Verifies the jobs of the scenario. The ledger cannot, because it expects each partition's messages in order.

use std::collections::{HashMap, HashSet};

use crate::ledger::{Verdict, Violation};
use crate::wire::Part;

/// The partition of the flooding customer.
pub const FLOODER: u32 = 0;

/// A partition, and the number of a message within it.
pub type Job = (u32, u32);

#[derive(Default)]
pub struct Books {
    /// `maxConcurrencyPerPartition`, or 0.
    pub limit: usize,
    /// The number of messages pushed to each partition.
    pushed: HashMap<u32, u32>,
    unfinished: HashSet<Job>,
    /// How many of the unfinished jobs are the flooder's.
    flood_backlog: usize,
    /// For each partition, the jobs whose acks have not been sent, with the earliest time at which their leases can expire.
    running: HashMap<u32, Vec<(u32, u32)>>,
    verdict: Verdict,
}

impl Books {
    /// Numbers the next messages of a partition. Call this before pushing them.
    pub fn announce(&mut self, lane: u32, count: u32) -> Part {
        let next = self.pushed.entry(lane).or_default();
        let first = *next;
        *next += count;
        self.unfinished.extend((first..first + count).map(|number| (lane, number)));
        self.flood_backlog += if lane == FLOODER { count as usize } else { 0 };
        self.verdict.stored += u64::from(count);
        Part { lane, first, count }
    }

    /// Records a delivery whose lease lasts at least until `leased_until_ms`.
    pub fn delivered(&mut self, job: Job, now_ms: u32, leased_until_ms: u32) {
        if !self.unfinished.contains(&job) {
            self.violated(Violation::AckedThenRedelivered, 1);
        }
        let (lane, number) = job;
        let running = self.running.entry(lane).or_default();
        running.push((number, leased_until_ms));
        running.retain(|(_, until_ms)| *until_ms > now_ms);
        if self.limit > 0 && running.len() > self.limit {
            self.violated(Violation::OverLimit, 1);
        }
    }

    /// The broker may give the job's slot to another from now on.
    pub fn ack_sent(&mut self, (lane, number): Job) {
        let running = self.running.entry(lane).or_default();
        running.retain(|(other, _)| *other != number);
        if running.is_empty() {
            self.running.remove(&lane);
        }
    }

    pub fn acked(&mut self, job: Job) {
        if self.unfinished.remove(&job) {
            self.flood_backlog -= usize::from(job.0 == FLOODER);
            self.verdict.acked += 1;
        }
    }

    pub fn violated(&mut self, violation: Violation, count: u64) {
        *self.verdict.violations.entry(violation).or_default() += count;
    }

    pub fn flood_backlog(&self) -> usize {
        self.flood_backlog
    }

    /// The unfinished jobs of all customers but the flooder.
    pub fn other_backlog(&self) -> usize {
        self.unfinished.len() - self.flood_backlog
    }

    pub fn is_settled(&self) -> bool {
        self.unfinished.is_empty()
    }

    pub fn close(&mut self) -> Verdict {
        if !self.is_settled() {
            self.violated(Violation::Lost, self.unfinished.len() as u64);
        }
        std::mem::take(&mut self.verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_leases_count_against_the_limit() {
        let mut books = Books { limit: 1, ..Books::default() };
        books.announce(FLOODER, 4);
        books.announce(7, 1);
        books.delivered((7, 0), 0, 100);
        books.delivered((FLOODER, 0), 0, 100);
        books.ack_sent((FLOODER, 0));
        books.delivered((FLOODER, 1), 10, 110);
        books.delivered((FLOODER, 2), 110, 210);
        assert!(books.verdict.holds());

        books.delivered((FLOODER, 3), 120, 220);
        books.acked((FLOODER, 0));
        books.delivered((FLOODER, 0), 300, 400);
        assert_eq!((books.flood_backlog(), books.other_backlog()), (3, 1));
        let expected = [(Violation::Lost, 4), (Violation::AckedThenRedelivered, 1), (Violation::OverLimit, 1)];
        assert_eq!(books.close().violations, expected.into());
    }
}
