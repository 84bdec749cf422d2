//! Shares a backlog of timers among tenants and queues, so that one queue's backlog does not delay the others.
//!
//! Without a backlog, the broker reads timers in the order of an index. With one, it periodically sorts the backlog so
//! that tenants take turns, as do the queues of each tenant, and keeps the first rows as a plan. Each queue's rows stay
//! in the order of their due times. An index could avoid the sorting, but would slow down every write of a timer.
//!
//! A plan is only a hint. Its rows are read again before they are used, and ignored if they have changed.

use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::store::error::StoreResult;

/// The maximum number of rows in a plan.
pub(in crate::store) const PLANNED_MAX: i64 = 10_000;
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

/// A row's `ctid`, and its message id, which shows whether the address still holds the same timer.
type PlannedRow = (String, Uuid);

/// The rows of a backlog that are handled next.
#[derive(Debug, Default)]
pub struct Turns {
    planned: Vec<PlannedRow>,
    pace: SearchPace,
}

impl Turns {
    /// Replaces the plan with the result of `search`, unless the last search was too recent.
    pub(in crate::store) async fn renew(
        &mut self,
        search: impl Future<Output = StoreResult<Vec<PlannedRow>>>,
    ) -> StoreResult<()> {
        if self.pace.is_due() {
            let begun = Instant::now();
            let planned = search.await;
            self.pace.searched(begun.elapsed());
            self.planned = planned?;
        }
        Ok(())
    }

    /// Returns the addresses and message ids in which to look for the next batch, or `None` if the plan is finished.
    /// They include the previous batch, so that a row that was not handled is not overtaken by later ones.
    pub(in crate::store) fn candidates(&self, batch: i64) -> Option<(Vec<&str>, Vec<Uuid>)> {
        let rows = self.planned.iter().take(candidates_max(batch));
        (!self.planned.is_empty()).then(|| rows.map(|(address, id)| (address.as_str(), *id)).unzip())
    }

    /// Drops the candidates before the first one that is still waiting, whose position counts from 1.
    pub(in crate::store) fn advance(&mut self, batch: i64, first_waiting: Option<i64>) {
        let finished = first_waiting.map_or(candidates_max(batch), |nth| usize::try_from(nth - 1).unwrap_or(0));
        self.planned.drain(..finished.min(self.planned.len()));
    }
}

fn candidates_max(batch: i64) -> usize {
    2 * usize::try_from(batch).unwrap_or(0).max(1)
}

/// Builds the search for a plan of `$limit` rows. `$backlog` selects `place`, `message_id`, `tenant`, `queue` and
/// `due_at`. Only its first two million rows are sorted, which keeps the statement within its timeout.
macro_rules! in_turn {
    ($backlog:expr, $limit:literal) => {
        concat!(
            "SELECT place::text, message_id FROM ( \
               SELECT *, row_number() OVER (PARTITION BY tenant, queue ORDER BY due_at, message_id ROWS UNBOUNDED PRECEDING) AS turn \
               FROM (",
            $backlog,
            " LIMIT 2000000) b) b WHERE turn <= ",
            $limit,
            " ORDER BY row_number() OVER (PARTITION BY tenant ORDER BY turn, due_at ROWS UNBOUNDED PRECEDING), due_at LIMIT ",
            $limit
        )
    };
}
pub(in crate::store) use in_turn;
