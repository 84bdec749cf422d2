//! Divides queues into the batches of a census. Small queues share a statement, and one that fails or has grown is counted alone.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use crate::broker::error::BrokerResult;
use crate::store::statistics::census::{Census, LIGHT_COST_MAX, Pass, Rules};
use crate::store::statistics::schedule::{Due, SMALL_COST_MAX};
use crate::store::{Store, StoreError};

const SMALL_QUEUES_PER_STATEMENT: usize = 100;
/// What a queue that has never been counted is taken to cost.
const COST_MIN: i64 = 10;

#[derive(Debug)]
pub struct Worklist {
    queues: VecDeque<Due>,
    /// The queues that must be counted alone, although their stored cost is small. They come first.
    retries: Vec<Due>,
    rules: Rules,
    /// The cost after which no further batch begins.
    budget: i64,
    /// The queues that cost more than the rules allow, or have failed.
    deferred: Vec<Due>,
    /// The cost of the queues that were counted, or have failed alone.
    pub spent: i64,
    /// The last error of a single queue.
    pub failure: Option<StoreError>,
}

impl Worklist {
    /// Keeps the order of the queues, and ignores repetitions.
    pub fn new(queues: impl IntoIterator<Item = Due>, rules: Rules) -> Worklist {
        let mut seen = HashSet::new();
        let queues = queues.into_iter().filter(|due| due.cost <= rules.cost_max && seen.insert(due.queue)).collect();
        Worklist { queues, retries: Vec::new(), rules, budget: i64::MAX, deferred: Vec::new(), spent: 0, failure: None }
    }

    pub fn within(self, budget: i64) -> Worklist {
        Worklist { budget, ..self }
    }

    /// Counts the next batch, or returns `None` at the end. It fails only if the database is unreachable.
    pub async fn count_next(&mut self, store: &Store) -> BrokerResult<Option<Vec<Census>>> {
        let batch = self.next_batch();
        if batch.is_empty() {
            return Ok(None);
        }
        let raised = |due: &Due, above: i64| Due { cost: due.cost.max(above + 1), ..*due };
        match store.count_queues(&batch, self.rules).await {
            Ok((censuses, outgrown)) => {
                for due in outgrown {
                    if due.cost > self.rules.cost_max { self.deferred.push(due) } else { self.retries.push(due) }
                }
                self.spent += censuses.iter().map(|census| census.spent).sum::<i64>();
                return Ok(Some(censuses));
            }
            Err(error) if error.is_connection() || error.is_outdated() => return Err(error.into()),
            Err(error) if batch.len() > 1 => {
                tracing::warn!(%error, "computing statistics failed; continuing with one queue at a time");
                self.retries.extend(batch.iter().map(|due| raised(due, SMALL_COST_MAX)));
            }
            // Among the costly queues it has more time, and delays no cheap one.
            Err(error) => {
                self.deferred.extend(batch.iter().map(|due| raised(due, LIGHT_COST_MAX)));
                self.spent += batch.iter().map(|due| due.cost).sum::<i64>();
                self.failure = Some(error);
            }
        }
        Ok(Some(Vec::new()))
    }

    /// Takes the uncounted queues whose cost has risen. Unless that is stored, the next turn forms the same batch.
    pub fn take_deferred(&mut self) -> Vec<Due> {
        self.deferred.drain(..).chain(self.retries.drain(..)).collect()
    }

    fn next_batch(&mut self) -> Vec<Due> {
        if let Some(due) = self.retries.pop_if(|_| self.budget > 0) {
            self.budget -= due.cost;
            return vec![due];
        }
        let is_small = |due: &Due| due.cost <= SMALL_COST_MAX;
        let (mut batch, mut larger) = (Vec::new(), Vec::new());
        while self.budget > 0
            && batch.len() < SMALL_QUEUES_PER_STATEMENT
            && batch.first().is_none_or(is_small)
            && let Some(due) = self.queues.pop_front()
        {
            if batch.is_empty() || is_small(&due) {
                self.budget -= due.cost.max(COST_MIN);
                batch.push(due);
            } else {
                larger.push(due);
            }
        }
        larger.into_iter().rev().for_each(|due| self.queues.push_front(due));
        batch
    }
}

/// Counts queues for a request, until their cost reaches `cost_max`, and saves nothing.
pub async fn count_live(
    store: &Store,
    queues: impl IntoIterator<Item = Due>,
    cost_max: i64,
) -> BrokerResult<Vec<Census>> {
    let rules = Rules { pass: Pass::Live, cost_max, interval: Duration::ZERO };
    let (mut list, mut censuses) = (Worklist::new(queues, rules).within(cost_max), Vec::new());
    while let Some(batch) = list.count_next(store).await? {
        censuses.extend(batch);
        if let Some(error) = list.failure.take() {
            return Err(error.into());
        }
    }
    Ok(censuses)
}
