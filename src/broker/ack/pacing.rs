//! Follows the batches whose size the broker chose. Their acks set the group's next batch size (`pace.rs`), and an
//! ack of a part of such a batch renews its lease.
//!
//! A broker learns only from the batches that it delivered itself. Any broker can renew a lease, because its id shows
//! that the batch was chosen.

use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::Utc;
use futures_util::{StreamExt, stream};
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use super::AckPipeline;
use super::pace::Pace;
use super::statements::PER_CALLER_MAX;
use crate::ids::{GroupId, LeaseId, LeaseScope, TransactionHash, uuid_time_ms};
use crate::store::Store;
use crate::store::ack::extensions::Extension;

/// Beyond this many unfinished batches, the oldest is forgotten.
const BATCHES_MAX: usize = 16_384;
/// Beyond this many groups, the one that has acknowledged least recently starts anew.
const GROUPS_MAX: usize = 65_536;
/// A lease is renewed at most this often.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pacing {
    store: Store,
    ack: AckPipeline,
    batches: Arc<Mutex<LinkedHashMap<LeaseId, OpenBatch>>>,
    /// By group, and by whether its queue is ordered.
    paces: Arc<Mutex<LinkedHashMap<(GroupId, bool), Pace>>>,
}

impl Pacing {
    pub fn new(store: &Store, ack: &AckPipeline) -> Pacing {
        Pacing { store: store.clone(), ack: ack.clone(), batches: Arc::default(), paces: Arc::default() }
    }

    /// Returns the size of the group's next batch, before any upper limit.
    pub fn batch(&self, group: GroupId, is_ordered: bool) -> i64 {
        self.paces.lock().get(&(group, is_ordered)).copied().unwrap_or(Pace::initial(is_ordered)).batch()
    }

    fn adjust(&self, group: GroupId, lease: LeaseId, change: impl FnOnce(&mut Pace)) {
        let is_ordered = !lease.is_unordered();
        let mut paces = self.paces.lock();
        change(paces.entry((group, is_ordered)).or_insert(Pace::initial(is_ordered)));
        if paces.len() > GROUPS_MAX {
            paces.pop_front();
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
            self.adjust(group, id, |pace| pace.shrink(size));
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
            if lease.is_paced() && self.record(lease, &progress) {
                due.push(lease);
            }
        }
        if !due.is_empty() {
            stream::iter(due).for_each_concurrent(PER_CALLER_MAX, |lease| self.renew(lease)).await;
        }
    }

    async fn renew(&self, lease: LeaseId) {
        match self.ack.statements().extensions.call(Extension { lease, seconds: None }).await {
            Ok(extended) => {
                if let Some(left) = extended.expires_at.and_then(|at| (at - Utc::now()).to_std().ok()) {
                    self.ack.extended(lease, &extended.partitions, Instant::now() + left);
                }
            }
            Err(error) => tracing::debug!(%error, "could not renew a lease after a partial ack"),
        }
    }

    /// Records committed acks under a paced lease, and returns whether it is due for renewal.
    pub fn record(&self, lease: LeaseId, progress: &Progress) -> bool {
        let is_over = progress.has_released && matches!(self.store.ids().scope_of(lease), LeaseScope::One(_));
        let mut batches = self.batches.lock();
        let Some(batch) = batches.get_mut(&lease) else {
            let age_ms = uuid_time_ms(lease.0).map_or(0, |minted| Utc::now().timestamp_millis().abs_diff(minted));
            return progress.acked > 0 && !is_over && Duration::from_millis(age_ms) > RENEWAL_INTERVAL;
        };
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
        self.adjust(batch.group, lease, |pace| {
            if progress.acked > 0 {
                pace.acked(batch.acked.max(batch.implied), batch.delivered_at.elapsed(), batch.lease);
            }
            if batch.has_failed || progress.is_late && progress.acked == 0 {
                pace.shrink(batch.size);
            }
        });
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
}
