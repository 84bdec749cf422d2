//! The in-memory leases of one partition, each with its offsets, its expiry time and a digest of the delivered
//! messages.
//!
//! These entries only decide which acks may advance the cursor without reading it first. PostgreSQL validates the lease
//! again, so a missing or stale entry makes an ack slower but never wrong (invariant I6).

#[cfg(test)]
pub(super) mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::broker::ack::coverage::{Hit, Miss};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId, TransactionHash};
use crate::store::cursors::acks::advances::PositionalAdvance;

/// How long a lease stays registered after its expiry time. The database's clock decides when a lease expires, and the
/// broker's clock may differ from it.
pub const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

/// A constant-size digest of a set of transaction id hashes, used to compare an ack with the delivered batch.
///
/// Two different sets of the same size collide with a probability of about 2^-128. The hash is not secret, so a client
/// could construct a collision. That gains nothing, because the client must hold the batch's lease, and could complete
/// the batch anyway by acking its last message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint {
    distinct: u32,
    sum: u128,
    xor: u128,
}

impl Fingerprint {
    /// Computes the fingerprint of these hashes, ignoring duplicates.
    pub fn of(hashes: impl IntoIterator<Item = TransactionHash>) -> Fingerprint {
        let given = hashes.into_iter();
        let mut hashes: SmallVec<u128, 16> = SmallVec::with_capacity(given.size_hint().1.unwrap_or_default());
        hashes.extend(given.map(|hash| hash.0));
        hashes.sort_unstable();
        hashes.dedup();
        if cfg!(feature = "planted-flaw") {
            // A deliberate bug: all sets of the same size compare equal. It proves that the randomized tests find bugs.
            return Fingerprint { distinct: hashes.len() as u32, ..Fingerprint::default() };
        }
        hashes.iter().fold(Fingerprint::default(), |print, hash| Fingerprint {
            distinct: print.distinct + 1,
            sum: print.sum.wrapping_add(*hash),
            xor: print.xor ^ hash,
        })
    }
}

/// The range of the offsets that the items of an ack give.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckedOffsets {
    lowest: Offset,
    /// The highest offset, and the id that its item gives.
    highest: (Offset, TransactionHash),
}

impl AckedOffsets {
    /// Returns `None` if no item has an offset.
    pub fn of(items: impl Iterator<Item = (Offset, TransactionHash)> + Clone) -> Option<AckedOffsets> {
        Some(AckedOffsets { lowest: items.clone().min()?.0, highest: items.max()? })
    }

    /// Whether an ack of all the batch's ids completes the whole batch, and names nothing else. If ids repeat, the ids
    /// alone do not show that.
    fn cover(&self, lease: &LeaseGrant) -> bool {
        let first = if lease.conflating { lease.batch_end } else { lease.committed.next() };
        self.lowest >= first && self.highest == (lease.batch_end, lease.last_id)
    }
}

/// A lease that this broker has just granted.
#[derive(Clone, Debug)]
pub struct LeaseGrant {
    pub partition: PartitionId,
    pub queue: QueueId,
    pub group: GroupId,
    /// The consumer group's name, which is how ack requests identify the group.
    pub group_name: Arc<str>,
    /// The id of the lease, as the pop returned it to the client.
    pub lease_id: LeaseId,
    /// The cursor's committed offset when the lease was taken.
    pub committed: Offset,
    /// The last delivered offset, where the lease ends.
    pub batch_end: Offset,
    /// The time at which the lease expires unless it is extended.
    pub expires: Instant,
    /// A digest of the transaction ids of all delivered messages.
    pub fingerprint: Fingerprint,
    /// The transaction id of the message at `batch_end`.
    pub last_id: TransactionHash,
    /// Whether the group receives only the newest message (conflation). Its ack then reports how many were skipped.
    pub conflating: bool,
}

/// The registered leases of one partition, at most one per consumer group. `R` is each lease's memory reservation.
#[derive(Debug)]
pub struct BatchLeases<R> {
    entries: Vec<(LeaseGrant, R)>,
}

impl<R> Default for BatchLeases<R> {
    fn default() -> BatchLeases<R> {
        BatchLeases { entries: Vec::new() }
    }
}

impl<R> BatchLeases<R> {
    /// Registers a lease, replacing any older lease of the same consumer group.
    pub fn grant(&mut self, grant: LeaseGrant, reserved: R) {
        self.entries.retain(|(entry, _)| entry.group != grant.group);
        self.entries.reserve_exact(1);
        self.entries.push((grant, reserved));
    }

    /// Checks whether `acked` is exactly the set of messages that was delivered under this lease. A match removes the
    /// lease from the registry, so a repeated ack does not match again.
    pub fn cover(
        &mut self,
        group_name: &str,
        lease_id: LeaseId,
        acked: &Fingerprint,
        offsets: Option<AckedOffsets>,
        now: Instant,
    ) -> Result<Hit, Miss> {
        let found = self.entries.iter().position(|(entry, _)| *entry.group_name == *group_name);
        let at = found.ok_or(Miss::Unknown)?;
        let (entry, _) = self.entries.get(at).ok_or(Miss::Unknown)?;
        if entry.lease_id != lease_id {
            return Err(Miss::OtherLease);
        }
        if now > entry.expires + EXPIRY_MARGIN {
            return Err(Miss::Expired);
        }
        if entry.fingerprint != *acked || offsets.is_some_and(|offsets| !offsets.cover(entry)) {
            return Err(Miss::Partial);
        }
        let (entry, _) = self.entries.swap_remove(at);
        Ok(Hit {
            ends_lease: true,
            is_awaited: true,
            advance: PositionalAdvance {
                partition: entry.partition,
                group: entry.group,
                lease_id,
                committed: entry.committed,
                batch_end: entry.batch_end,
            },
            conflated: entry.conflating.then(|| entry.batch_end.0 - entry.committed.0 - 1),
        })
    }

    /// Extends the lease to `expires`, but never shortens it. Calls `used` with the memory
    /// reservation of the entry, so that the caller can mark the entry as recently used.
    pub fn extend(&mut self, lease_id: LeaseId, expires: Instant, used: impl Fn(&R)) {
        for (entry, reserved) in self.entries.iter_mut().filter(|(entry, _)| entry.lease_id == lease_id) {
            entry.expires = entry.expires.max(expires);
            used(reserved);
        }
    }

    /// Removes the leases whose memory reservation matches the predicate.
    pub fn evict(&mut self, predicate: impl Fn(&R) -> bool) {
        self.entries.retain(|(_, reserved)| !predicate(reserved));
    }

    /// Removes a consumer group's lease. If `lease_id` is given, only that lease is removed, so that a late ack
    /// of an old lease cannot remove the current one.
    pub fn drop_lease(&mut self, group: GroupId, lease_id: Option<LeaseId>) {
        self.entries
            .retain(|(entry, _)| entry.group != group || lease_id.is_some_and(|lease_id| lease_id != entry.lease_id));
    }

    pub fn forget_queue(&mut self, queue: QueueId) {
        self.entries.retain(|(entry, _)| entry.queue != queue);
    }

    /// Removes the leases that expired more than [`EXPIRY_MARGIN`] ago.
    pub fn expire(&mut self, now: Instant) {
        self.entries.retain(|(entry, _)| now <= entry.expires + EXPIRY_MARGIN);
    }

    /// Returns the earliest time at which [`BatchLeases::expire`] will remove an entry.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.entries.iter().map(|(entry, _)| entry.expires + EXPIRY_MARGIN).min()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}
