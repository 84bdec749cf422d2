//! Keeps a queue whose retention slices fail from stopping the retention of other queues.
//!
//! PostgreSQL does not say which queue has made a slice fail, so each of them gets its next slice alone. A queue that fails
//! alone is paused, and its slices get smaller until they succeed.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crate::ids::QueueId;

/// A queue is paused for this multiple of the time that its failed slice took from the other queues.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// A queue is forgotten this long after its pause, because it may have been deleted.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Each failure divides a slice's rows by four, up to this many times.
const REDUCTIONS_MAX: u32 = 8;

/// The queues of recently failed slices.
#[derive(Debug, Default)]
pub(super) struct Failures(HashMap<QueueId, Suspect>);

#[derive(Debug)]
struct Suspect {
    reductions: u32,
    retry_at: Instant,
}

impl Failures {
    pub(super) fn failed(&mut self, queues: &BTreeSet<QueueId>, took: Duration) {
        let now = Instant::now();
        self.0.retain(|_, suspect| now < suspect.retry_at + FORGET_AFTER);
        for queue in queues {
            let suspect = self.0.entry(*queue).or_insert(Suspect { reductions: 0, retry_at: now });
            if queues.len() == 1 {
                suspect.reductions = (suspect.reductions + 1).min(REDUCTIONS_MAX);
                suspect.retry_at = now + (took * PAUSE_FACTOR).max(PAUSE_MIN);
            }
        }
    }

    pub(super) fn succeeded(&mut self, queue: QueueId) {
        if let Some(suspect) = self.0.remove(&queue)
            && let Some(reductions) = suspect.reductions.checked_sub(1)
        {
            self.0.insert(queue, Suspect { reductions, ..suspect });
        }
    }

    pub(super) fn goes_alone(&self, queue: QueueId) -> bool {
        self.0.contains_key(&queue)
    }

    pub(super) fn paused(&self) -> BTreeSet<QueueId> {
        let now = Instant::now();
        self.0.iter().filter(|(_, suspect)| now < suspect.retry_at).map(|(queue, _)| *queue).collect()
    }

    /// The most rows that the queue's next slice may delete.
    pub(super) fn rows_max(&self, queue: QueueId, usual: u32) -> u32 {
        self.0.get(&queue).map_or(usual, |suspect| (usual >> (2 * suspect.reductions)).max(1))
    }
}
