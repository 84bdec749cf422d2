//! Follows the batches whose size the broker chose. Their acks set the group's next batch size (`batch_size.rs`), and an
//! ack of a part of such a batch renews its lease.
//!
//! A broker learns from the batches that it delivered itself, whose acks the other brokers report (`relay.rs`). Any
//! broker can renew a lease, because its id shows that the batch was chosen.

mod batch_size;
pub mod relay;

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::Utc;
use futures_util::{StreamExt, stream};
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use crate::broker::ack::AckPipeline;
use crate::broker::ack::statements::PER_CALLER_MAX;
use crate::ids::{GroupId, LeaseId, LeaseScope, TransactionHash, uuid_time_ms};
use crate::store::Store;
use crate::store::cursors::acks::extensions::Extension;
use batch_size::BatchSize;
use relay::{AckReport, IDS_MAX, Relay, short_id};

/// Beyond this many unfinished batches, the oldest is forgotten.
const BATCHES_MAX: usize = 16_384;
/// Beyond this many groups, the one that has acknowledged least recently starts anew.
const GROUPS_MAX: usize = 65_536;
/// A lease is renewed at most this often.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
const LOCKED_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct OpenBatch {
    group: GroupId,
    size: i64,
    acked: i64,
    /// How many messages are in the parts whose last message is acknowledged. It stays 0 on an unordered queue.
    implied: i64,
    /// The last id and the size of each part whose last message is not acknowledged yet.
    parts: Vec<(TransactionHash, i64)>,
    lease: Duration,
    delivered_at: Instant,
    /// The time from the delivery to the latest ack.
    took: Duration,
    renewed_at: Instant,
    has_failed: bool,
}

/// What one request has acknowledged under one lease.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    pub acked: i64,
    /// The acknowledged ids. This may be empty if `acked` includes the messages that were completed implicitly.
    pub ids: Vec<TransactionHash>,
    /// Whether the request has ended the lease on a partition.
    pub has_released: bool,
    /// Whether an ack was rejected because the lease had ended.
    pub is_late: bool,
    /// Whether a message got another status than `completed`.
    pub has_failed: bool,
}

/// The unfinished batches, and the size of each group's next one. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BatchTracker {
    store: Store,
    ack: AckPipeline,
    batches: Arc<Mutex<LinkedHashMap<LeaseId, OpenBatch>>>,
    /// By group, and by whether its queue is ordered.
    sizes: Arc<Mutex<LinkedHashMap<(GroupId, bool), BatchSize>>>,
    relay: Arc<Relay>,
}

impl BatchTracker {
    pub fn new(store: &Store, ack: &AckPipeline) -> BatchTracker {
        BatchTracker {
            store: store.clone(),
            ack: ack.clone(),
            batches: Arc::default(),
            sizes: Arc::default(),
            relay: Arc::default(),
        }
    }

    pub(in crate::broker) fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Returns the size of the group's next batch, before any upper limit.
    pub fn batch(&self, group: GroupId, is_ordered: bool) -> i64 {
        self.sizes.lock().get(&(group, is_ordered)).copied().unwrap_or(BatchSize::initial(is_ordered)).get()
    }

    fn adjust(&self, group: GroupId, lease: LeaseId, change: impl FnOnce(&mut BatchSize)) {
        let is_ordered = !lease.is_unordered();
        let mut sizes = self.sizes.lock();
        change(sizes.entry((group, is_ordered)).or_insert(BatchSize::initial(is_ordered)));
        if sizes.len() > GROUPS_MAX {
            sizes.pop_front();
        }
    }

    /// Records that a batch was delivered under the lease `id`. `parts` has the last id and the size of each offset range.
    pub fn delivered(
        &self,
        id: LeaseId,
        group: GroupId,
        parts: Vec<(TransactionHash, i64)>,
        lease: Duration,
        is_repeat: bool,
    ) {
        let size: i64 = parts.iter().map(|(_, size)| *size).sum();
        let now = Instant::now();
        // A redelivery is the only sign of an expiry, or of a failure that another broker has handled.
        if is_repeat && size > 1 {
            self.adjust(group, id, |next| next.shrink(size));
        }
        let mut batches = self.batches.lock();
        batches.insert(
            id,
            OpenBatch {
                group,
                size,
                acked: 0,
                implied: 0,
                parts,
                lease,
                delivered_at: now,
                took: Duration::ZERO,
                renewed_at: now,
                has_failed: false,
            },
        );
        if batches.len() > BATCHES_MAX {
            batches.pop_front();
        }
    }

    /// Records committed acks, and renews the leases that may have unfinished messages.
    pub async fn acked(&self, acks: impl IntoIterator<Item = (LeaseId, Progress)>) {
        let mut due = Vec::new();
        for (lease, progress) in acks {
            if self.record(lease, &progress) {
                due.push(lease);
            }
        }
        if !due.is_empty() {
            stream::iter(due).for_each_concurrent(PER_CALLER_MAX, |lease| self.renew(lease)).await;
        }
    }

    /// A parallel ack of the same batch can have its cursor locked, and renews nothing if it ends within
    /// [`RENEWAL_INTERVAL`]. Skipped cursors are therefore tried again for that long. On an unordered queue, an ack locks
    /// only messages that leave the lease.
    async fn renew(&self, lease: LeaseId) {
        let begun = Instant::now();
        loop {
            let is_last_attempt = lease.is_unordered() || begun.elapsed() > RENEWAL_INTERVAL;
            let extended = match self.ack.statements().extensions.call(Extension { lease, seconds: None }).await {
                Ok(extended) => extended,
                Err(error) => {
                    tracing::debug!(%error, "could not renew a lease after a partial ack");
                    return;
                }
            };
            if let Some(left) = extended.expires_at.and_then(|at| (at - Utc::now()).to_std().ok()) {
                self.ack.extended(lease, &extended.partitions, Instant::now() + left);
            }
            if !extended.is_locked || is_last_attempt {
                return;
            }
            tokio::time::sleep(LOCKED_RETRY_INTERVAL).await;
        }
    }

    /// Records committed acks, and returns whether their lease is due for renewal. Under a lease that is not paced, they
    /// only show that its consumer does not hang.
    pub fn record(&self, lease: LeaseId, progress: &Progress) -> bool {
        let is_over = progress.has_released && matches!(self.store.ids().scope_of(lease), LeaseScope::One(_));
        if progress.acked > 0 && !is_over {
            self.ack.consumers().acked(lease);
        }
        if !lease.is_paced() {
            return false;
        }
        let mut batches = self.batches.lock();
        let Some(batch) = batches.get_mut(&lease) else {
            self.report(lease, progress, is_over);
            let age_ms = uuid_time_ms(lease.0).map_or(0, |minted| Utc::now().timestamp_millis().abs_diff(minted));
            return progress.acked > 0 && !is_over && Duration::from_millis(age_ms) > RENEWAL_INTERVAL;
        };
        self.learn(lease, batch, progress, is_over, Duration::ZERO);
        if batch.acked >= batch.size {
            batches.remove(&lease);
            return false;
        }
        let is_due = progress.acked > 0 && batch.renewed_at.elapsed() > RENEWAL_INTERVAL;
        if is_due {
            batch.renewed_at = Instant::now();
        }
        is_due
    }

    /// Queues acks for the broker that has delivered their batch.
    fn report(&self, lease: LeaseId, progress: &Progress, is_over: bool) {
        let Progress { acked, is_late, has_failed, .. } = *progress;
        if acked > 0 || is_late {
            let wanted = if is_over || lease.is_unordered() { 0 } else { IDS_MAX };
            let ids = progress.ids.iter().rev().take(wanted).copied().map(short_id).collect();
            let acked = u32::try_from(acked).unwrap_or(u32::MAX);
            self.relay.add(AckReport { lease: lease.0, acked, age_ms: 0, ids, is_over, is_late, has_failed });
        }
    }

    /// Records acks that another broker has committed. That broker also renews their lease.
    pub(in crate::broker) fn record_relayed(&self, report: &AckReport) {
        let (lease, mut batches) = (LeaseId(report.lease), self.batches.lock());
        let Some(batch) = batches.get_mut(&lease) else { return };
        let progress = Progress {
            acked: report.acked.into(),
            ids: batch
                .parts
                .iter()
                .map(|(last, _)| *last)
                .filter(|last| report.ids.contains(&short_id(*last)))
                .collect(),
            is_late: report.is_late,
            has_failed: report.has_failed,
            ..Progress::default()
        };
        self.learn(lease, batch, &progress, report.is_over, Duration::from_millis(report.age_ms.into()));
        if batch.acked >= batch.size {
            batches.remove(&lease);
        }
    }

    /// Adds acks that were committed `age` ago to their batch, and adjusts the size of the group's next one.
    fn learn(&self, lease: LeaseId, batch: &mut OpenBatch, progress: &Progress, is_over: bool, age: Duration) {
        batch.took = batch.took.max(batch.delivered_at.elapsed().saturating_sub(age));
        // On an ordered queue, one ack can complete all earlier messages too.
        batch.acked = if is_over { batch.size } else { batch.acked + progress.acked };
        if batch.acked < batch.size && !lease.is_unordered() {
            batch.parts.retain(|(last, _)| !progress.ids.contains(last));
            let open: i64 = batch.parts.iter().map(|(_, size)| *size).sum();
            // Partitions can share an id, so this estimate must not end the renewals.
            batch.implied = batch.size - open;
        }
        // A message that fails alone says nothing about the size of batches.
        batch.has_failed |= progress.has_failed && batch.size > 1;
        self.adjust(batch.group, lease, |next| {
            if progress.acked > 0 {
                next.acked(batch.acked.max(batch.implied), batch.took, batch.lease);
            }
            if batch.has_failed || progress.is_late && progress.acked == 0 {
                next.shrink(batch.size);
            }
        });
    }
}
