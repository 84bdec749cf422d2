//! Counts pushes, both in Prometheus metrics and in the per-queue statistics. The help texts are in `metrics.rs`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, counter};
use smallvec::SmallVec;

use super::{PushItem, PushResult, PushStatus};
use crate::broker::activity::counters::Activity;
use crate::broker::activity::totals::Count;
use crate::broker::catalog::queues::QueueDirectory;
use crate::ids::{QueueName, TenantId};
use crate::metrics as names;

static METER: LazyLock<PushMeter> = LazyLock::new(PushMeter::new);

/// The total number of messages in push requests. It duplicates a metric, because metric counters cannot be read back.
pub static PUSHED: AtomicU64 = AtomicU64::new(0);

/// Returns the process-wide push metrics. The metrics recorder must be installed before the first call.
pub fn meter() -> &'static PushMeter {
    &METER
}

/// The metric handles of the push path, cached to avoid a registry lookup on every push.
pub struct PushMeter {
    requests: Counter,
    messages: Counter,
    payload_bytes: Counter,
    queued: Counter,
    duplicate: Counter,
    buffered: Counter,
    failed: Counter,
}

impl PushMeter {
    fn new() -> PushMeter {
        let status = |value| counter!(names::PUSH_ITEMS, "status" => value);
        PushMeter {
            requests: counter!(names::PUSH_REQUESTS),
            messages: counter!(names::PUSH_MESSAGES),
            payload_bytes: counter!(names::PUSH_PAYLOAD_BYTES),
            queued: status("queued"),
            duplicate: status("duplicate"),
            buffered: status("buffered"),
            failed: status("failed"),
        }
    }

    /// Counts an incoming push request and its messages.
    pub fn count_request(&self, items: &[PushItem<'_>]) {
        self.requests.increment(1);
        self.messages.increment(items.len() as u64);
        PUSHED.fetch_add(items.len() as u64, Ordering::Relaxed);
        self.payload_bytes.increment(items.iter().map(|item| item.payload.len() as u64).sum());
    }

    /// Counts the status of each item of a finished push. `results` is `None` if the whole request failed.
    pub fn count_results(&self, results: Option<&[PushResult]>, items: usize) {
        let Some(results) = results else { return self.failed.increment(items as u64) };
        let (mut queued, mut duplicate, mut buffered) = (0, 0, 0);
        for result in results {
            match result.status {
                PushStatus::Queued { .. } => queued += 1,
                PushStatus::Duplicate { .. } => duplicate += 1,
                PushStatus::Buffered => buffered += 1,
                PushStatus::Failed { .. } => {}
            }
        }
        self.queued.increment(queued);
        if queued < items as u64 {
            self.duplicate.increment(duplicate);
            self.failed.increment((items as u64).saturating_sub(queued + duplicate + buffered));
            self.buffered.increment(buffered);
        }
    }
}

/// Adds a finished push to the per-queue statistics, with one update per queue.
pub fn count_by_queue(
    activity: &Activity,
    known: &QueueDirectory,
    tenant: TenantId,
    items: &[PushItem<'_>],
    results: &[PushResult],
) {
    activity.count(Count::PushRequests, 1);
    let mut queues: SmallVec<(&str, u64), 1> = SmallVec::new();
    for (item, result) in items.iter().zip(results) {
        let stored = match result.status {
            PushStatus::Queued { .. } => 1,
            PushStatus::Buffered => 0,
            PushStatus::Duplicate { .. } | PushStatus::Failed { .. } => continue,
        };
        match queues.last_mut() {
            Some((queue, count)) if *queue == item.queue => *count += stored,
            _ => queues.push((item.queue, stored)),
        }
    }
    queues.sort_unstable();
    for runs in queues.chunk_by(|(one, _), (next, _)| one == next) {
        let (queue, messages) = (runs[0].0, runs.iter().map(|(_, count)| count).sum::<u64>());
        match known.last_id(QueueName { tenant, name: queue }) {
            Some(id) => activity.pushed(id, messages),
            // The queue has been deleted since, so count the messages only in the total.
            None => activity.count(Count::PushMessages, messages),
        }
    }
}
