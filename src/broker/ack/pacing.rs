//! Follows the batches whose size the broker chose. Their acks set the group's next batch size (`ready/pace.rs`), and an
//! ack of a part of such a batch renews its lease.
//!
//! A broker learns only from the batches that it delivered itself. Any broker can renew a lease, because its id shows
//! that the batch was chosen.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use chrono::Utc;
use futures_util::{StreamExt, stream};
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use super::AckPipeline;
use super::statements::PER_CALLER_MAX;
use crate::broker::ready::ReadyGroup;
use crate::ids::{LeaseId, LeaseScope, TransactionHash, uuid_time_ms};
use crate::store::Store;
use crate::store::ack::extensions::Extension;

/// Beyond this many unfinished batches, the oldest is forgotten.
const BATCHES_MAX: usize = 16_384;
/// A lease is renewed at most this often.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
struct OpenBatch {
    group: Weak<ReadyGroup>,
    size: i64,
    acked: i64,
    /// How many messages are in the parts whose last message is acknowledged. It stays 0 on an unordered queue.
    implied: i64,
    /// The last id and the size of each part whose last message is not acknowledged yet.
    parts: Vec<(TransactionHash, i64)>,
    lease: Duration,
    delivered_at: Instant,
    renewed_at: Instant,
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
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pacing {
    store: Store,
    ack: AckPipeline,
    batches: Arc<Mutex<LinkedHashMap<LeaseId, OpenBatch>>>,
}

impl Pacing {
    pub fn new(store: &Store, ack: &AckPipeline) -> Pacing {
        Pacing { store: store.clone(), ack: ack.clone(), batches: Arc::default() }
    }

    /// Records that a batch was delivered under the lease `id`. `parts` has the last id and the size of each offset range.
    pub fn delivered(&self, id: LeaseId, group: &Arc<ReadyGroup>, parts: Vec<(TransactionHash, i64)>, lease: Duration) {
        let size: i64 = parts.iter().map(|(_, size)| *size).sum();
        let now = Instant::now();
        // The lease began slightly earlier, and the pop that finds it expired must already get the smaller batch.
        group.pace().delivered(size, now + lease.saturating_sub(RENEWAL_INTERVAL));
        let mut batches = self.batches.lock();
        batches.insert(
            id,
            OpenBatch {
                group: Arc::downgrade(group),
                size,
                acked: 0,
                implied: 0,
                parts,
                lease,
                delivered_at: now,
                renewed_at: now,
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

    /// Returns whether the lease is due for renewal.
    fn record(&self, lease: LeaseId, progress: &Progress) -> bool {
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
        if let Some(group) = batch.group.upgrade() {
            if progress.acked > 0 {
                group.pace().acked(batch.acked.max(batch.implied), batch.delivered_at.elapsed(), batch.lease);
            } else if progress.is_late {
                group.pace().overdue(batch.size);
            }
        }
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
