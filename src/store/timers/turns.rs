//! Shares a backlog of timers among tenants and queues, so that one queue's backlog does not delay the others.
//!
//! Without a backlog, the broker reads timers in the order of an index. With one, it periodically sorts the backlog so
//! that tenants take turns, as do the queues of each tenant, and keeps the first rows as a plan. Each queue's rows stay
//! in the order of their due times. An index could avoid the sorting, but would slow down every write of a timer.
//!
//! Sorting a large backlog is slow, and therefore rare. In between, every second batch goes to timers that have become
//! due since, in queues without a backlog.
//!
//! A plan is only a hint. Its rows are read again before they are used, and ignored if they have changed.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// The maximum number of rows in a plan.
const PLANNED_MAX: i64 = 10_000;
/// With a backlog in more queues than this, a plan may not show all of them.
const BUSY_QUEUES_MAX: usize = 1000;
/// The shortest interval between two searches of a backlog.
const INTERVAL_MIN: Duration = Duration::from_millis(150);
/// The interval after a search is at least this many times as long as the search took.
const INTERVAL_FACTOR: u32 = 3;

/// Spaces out searches whose cost grows with a backlog, so that most of the time goes into reducing the backlog.
#[derive(Debug, Default)]
pub struct SearchPace {
    next: Option<Instant>,
}

impl SearchPace {
    pub fn is_due(&self) -> bool {
        self.next.is_none_or(|next| next <= Instant::now())
    }

    /// Records that a search has just ended.
    pub fn searched(&mut self, took: Duration) {
        self.next = Some(Instant::now() + INTERVAL_MIN.max(took * INTERVAL_FACTOR));
    }
}

#[derive(Debug, sqlx::FromRow)]
struct PlannedRow {
    place: String,
    /// Shows whether `place` still holds the same timer.
    message_id: Uuid,
    queue_hash: i64,
}

/// A tenant, a queue and a partition.
pub(super) type TimerPartition = (Uuid, String, String);

pub(in crate::store) enum Backlog<'a> {
    /// The timers that have become due in this many seconds, or at any time.
    Due(Option<f64>),
    /// The urgent changes from SQL that are newer than a snapshot, as `queen.new_writers` takes it.
    Staged((&'a [String], &'a str)),
}

/// The rows of a backlog that are handled next.
#[derive(Debug, Default)]
pub struct Turns {
    planned: Vec<PlannedRow>,
    /// The number of rows at the start of `planned` that have been handled.
    finished: usize,
    /// The partitions that this plan passes over, each with the hash of its queue.
    held: HashMap<TimerPartition, i64>,
    planned_at: Option<Instant>,
    is_turn_of_backlog: bool,
    pace: SearchPace,
}

impl Turns {
    /// Replaces the plan, unless the last search was too recent.
    pub(in crate::store) async fn renew(&mut self, store: &Store, backlog: Backlog<'_>) -> StoreResult<()> {
        if self.pace.is_due() {
            let (lookback, (open, next)) = match backlog {
                Backlog::Due(lookback) => (lookback, (None, None)),
                Backlog::Staged((open, next)) => (None, (Some(open), Some(next))),
            };
            let begun = Instant::now();
            let search = sqlx::query_as(sql_file!("plan_turns")).bind(PLANNED_MAX).bind(lookback).bind(open).bind(next);
            let planned = search.fetch_all(&store.pool).timed("finding due timers").await;
            self.pace.searched(begun.elapsed());
            (self.planned, self.finished, self.planned_at) = (planned?, 0, Some(begun));
            self.held.clear();
        }
        Ok(())
    }

    /// Returns the addresses and message ids in which to look for the next batch, or `None` if the plan is finished.
    /// They include the previous batch, so that a row that was not handled is not overtaken by later ones.
    pub(in crate::store) fn candidates(&self, batch: i64) -> Option<(Vec<&str>, Vec<Uuid>)> {
        let rows = self.planned.iter().skip(self.finished).take(candidates_max(batch));
        (self.finished < self.planned.len()).then(|| rows.map(|row| (row.place.as_str(), row.message_id)).unzip())
    }

    /// Drops the candidates before the first one that is still waiting, whose position counts from 1.
    pub(in crate::store) fn advance(&mut self, batch: i64, first_waiting: Option<i64>) {
        self.finished += first_waiting.map_or(candidates_max(batch), |nth| usize::try_from(nth - 1).unwrap_or(0));
    }

    /// Passes over a partition whose candidate at position `nth` must wait, so that it delays no other. The partition
    /// stays held until the next plan, because its later timers would otherwise overtake those that were passed.
    pub(super) fn hold(&mut self, partition: TimerPartition, nth: i64) {
        let row = self.planned.get(self.finished + usize::try_from(nth - 1).unwrap_or(0));
        self.held.extend(row.map(|row| (partition, row.queue_hash)));
    }

    pub(super) fn holds(&self, partition: &TimerPartition) -> bool {
        self.held.contains_key(partition)
    }

    /// If the next batch belongs to the queues without a backlog, returns the age of the plan and the hashes of the
    /// queues to skip.
    pub(super) fn turn_of_others(&mut self) -> Option<(Duration, Vec<i64>)> {
        self.is_turn_of_backlog = !self.is_turn_of_backlog;
        if self.is_turn_of_backlog || (self.planned.len() as i64) < PLANNED_MAX {
            return None;
        }
        // A queue that appears in the second half of the plan may have more rows than the plan holds.
        let waiting = self.planned.iter().skip(self.finished.min(self.planned.len() / 2));
        let busy: HashSet<i64> = waiting.map(|row| row.queue_hash).chain(self.held.values().copied()).collect();
        let age = self.planned_at?.elapsed();
        (busy.len() <= BUSY_QUEUES_MAX).then(|| (age, busy.into_iter().collect()))
    }
}

fn candidates_max(batch: i64) -> usize {
    2 * usize::try_from(batch).unwrap_or(0).max(1)
}
