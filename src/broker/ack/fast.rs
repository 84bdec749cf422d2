//! The fast path of acks: asks the partition's actor whether an ack matches its lease, and commits it without a read.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::poll_immediate;
use smallvec::SmallVec;

use super::Inner;
use super::coverage::{Hit, Miss};
use super::fusion::{Covered, Flushed};
use super::item::{AckError, AckItemResult, Acked, PresentedLease, Release};
use super::meter::AckPath;
use super::plan::{Call, ItemGroup};
use super::registry::LeaseRegistry;
use super::registry::lease::{AckedOffsets, Fingerprint};
use super::registry::partition::AckedIds;
use super::resolve::Settled;
use super::status::AckStatus;
use crate::ids::{LeaseId, PartitionId};
use crate::store::cursors::acks::advances::OnLocked;

/// The result of trying to apply an ack without reading its cursor. `Resolve` means that the cursor must be read.
pub enum Fast {
    Finished(AckPath, Settled),
    Resolve { in_doubt: bool },
}

impl Inner {
    /// Runs the acks of one request. Without this, the first of them would wake its shard and be flushed alone.
    pub(super) async fn together<T>(&self, partitions: &[PartitionId], acks: impl Future<Output = T>) -> T {
        let mut acks = pin!(acks);
        let wakes: SmallVec<_, 8> =
            partitions.iter().filter_map(|partition| self.registry.as_ref()?.shard(*partition)?.defer_wake()).collect();
        let finished = poll_immediate(&mut acks).await;
        drop(wakes);
        match finished {
            Some(results) => results,
            None => acks.await,
        }
    }

    pub(super) async fn fast(&self, call: &Call, group: &ItemGroup) -> Fast {
        let (registry, lease_id) = match self.eligible(call, group) {
            Ok(found) => found,
            Err(_) if group.items(call).any(|item| item.is_probe) => return Fast::Resolve { in_doubt: false },
            Err(miss) => return self.missed(miss),
        };
        let messages = group.items(call).filter_map(|item| Some((item.transaction?, item.offset)));
        let acked = if lease_id.is_unordered() {
            AckedIds::Messages(messages.collect())
        } else {
            let offsets = AckedOffsets::of(messages.clone().filter_map(|(id, offset)| Some((offset?, id))));
            AckedIds::Batch(Fingerprint::of(messages.map(|(id, _)| id)), offsets)
        };
        // Wait for space in the group-commit queue. No connection or lock is held during this wait.
        let permit = match registry.shard(group.partition) {
            None => None,
            Some(shard) => match shard.acquire_permit(self.checkout_timeout).await {
                Some(permit) => Some(permit),
                None => return Fast::Finished(AckPath::Fused, Settled::refused(group, None, AckError::Pool)),
            },
        };
        match registry.cover(group.partition, call.group_name.clone(), lease_id, acked, permit) {
            Err(miss) => self.missed(miss),
            Ok(reply) => match reply.await {
                Ok(Covered::Miss(miss)) => self.missed(miss),
                Ok(Covered::Hit(hit)) => {
                    let flushed =
                        Box::pin(self.flusher.advance(std::slice::from_ref(&hit.advance), OnLocked::Wait)).await;
                    let flushed = flushed.first().copied().unwrap_or(Flushed::Failed);
                    if flushed == Flushed::Committed {
                        self.listener.released(group.partition, hit.advance.group, hit.release());
                    }
                    self.flushed(AckPath::Positional, group, &hit, flushed)
                }
                Ok(Covered::Flushed(hit, flushed)) => self.flushed(AckPath::Fused, group, &hit, flushed),
                // The reply channel was dropped, so the cursor update may or may not have committed.
                Err(_) => Fast::Resolve { in_doubt: true },
            },
        }
    }

    /// Checks cheaply whether this ack could skip reading its cursor. Returns the lease registry and the lease id if
    /// so.
    fn eligible(&self, call: &Call, group: &ItemGroup) -> Result<(&Arc<LeaseRegistry>, LeaseId), Miss> {
        let registry = self.registry.as_ref().filter(|_| !self.closing.load(Ordering::Acquire)).ok_or(Miss::Off)?;
        let lease_id = match group.lease {
            PresentedLease::Id(lease_id) => lease_id,
            PresentedLease::Absent => return Err(Miss::NoLease),
            PresentedLease::Foreign => return Err(Miss::Unknown),
        };
        if group.items(call).any(|item| item.status != AckStatus::Completed || item.transaction.is_none()) {
            return Err(Miss::Signal);
        }
        if registry.knows(group.partition) { Ok((registry, lease_id)) } else { Err(Miss::Unknown) }
    }

    fn missed(&self, miss: Miss) -> Fast {
        self.meter.missed(miss);
        Fast::Resolve { in_doubt: false }
    }

    fn flushed(&self, path: AckPath, group: &ItemGroup, hit: &Hit, flushed: Flushed) -> Fast {
        self.meter.hits.increment(1);
        let id = Some(hit.advance.group);
        match flushed {
            Flushed::Committed => {
                let done = AckItemResult {
                    outcome: Ok(Acked::Done { dlq: false }),
                    lease_released: hit.ends_lease,
                    conflated: None,
                };
                let mut results = vec![done; group.len()];
                if let Some(first) = results.first_mut() {
                    first.conflated = hit.conflated;
                }
                Fast::Finished(path, Settled { results, group: id })
            }
            Flushed::Refused => Fast::Resolve { in_doubt: false },
            Flushed::InDoubt => Fast::Resolve { in_doubt: true },
            Flushed::Failed => {
                // The cursor update may have committed, so let waiting pops check the partition.
                self.listener.released(group.partition, hit.advance.group, Release::Redeliver);
                Fast::Finished(path, Settled::refused(group, id, AckError::FlushFailed))
            }
            Flushed::NoConnection => Fast::Finished(path, Settled::refused(group, id, AckError::Pool)),
        }
    }
}
