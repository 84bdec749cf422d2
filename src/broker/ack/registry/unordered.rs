//! The registered leases of one partition of an unordered queue. A group can have any number of them.
//!
//! Each entry maps the id hashes of its unfinished messages to their offsets. An ack matches if it completes consecutive
//! offsets, which may be only a part of the lease. PostgreSQL validates the lease again.

use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Instant;

use foldhash::HashMap;

use super::lease::EXPIRY_MARGIN;
use super::lease_order::LeaseTicket;
use crate::broker::ack::coverage::{Hit, Miss};
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId, TransactionHash};
use crate::store::cursors::acks::advances::PositionalAdvance;

/// The memory use of one registered message, including the spare capacity of its map.
pub(super) const MESSAGE_BYTES: usize = 64;

/// The messages that a pop has just leased from one partition.
#[derive(Debug)]
pub struct MessagesGrant {
    pub partition: PartitionId,
    pub queue: QueueId,
    pub group: GroupId,
    pub group_name: Arc<str>,
    pub lease: LeaseId,
    pub expires: Instant,
    pub offsets: HashMap<TransactionHash, Offset>,
    /// Whether pops may be waiting for these messages to finish, for example for their slots.
    pub is_awaited: bool,
}

/// The id that an ack item gives, and its offset if it has one.
pub type AckedMessage = (TransactionHash, Option<Offset>);

impl MessagesGrant {
    /// Removes the message with this id, unless the item gives another offset.
    fn take(&mut self, &(id, offset): &AckedMessage) -> Option<Offset> {
        let Entry::Occupied(entry) = self.offsets.entry(id) else { return None };
        offset.is_none_or(|offset| offset == *entry.get()).then(|| entry.remove())
    }
}

/// `R` is each lease's memory reservation.
#[derive(Debug)]
pub(super) struct MessageLeases<R> {
    entries: HashMap<LeaseId, (MessagesGrant, Option<LeaseTicket>, R)>,
    by_ticket: HashMap<Option<LeaseTicket>, LeaseId>,
    /// When expired entries are next removed. Doing that periodically spares each ack the upkeep of a sorted list.
    pub(super) sweep_at: Instant,
}

impl<R> MessageLeases<R> {
    pub(super) fn new(now: Instant) -> MessageLeases<R> {
        MessageLeases { entries: HashMap::default(), by_ticket: HashMap::default(), sweep_at: now + EXPIRY_MARGIN }
    }

    pub(super) fn grant(&mut self, grant: MessagesGrant, ticket: Option<LeaseTicket>, reserved: R) {
        self.remove(grant.lease);
        self.by_ticket.insert(ticket, grant.lease);
        self.entries.insert(grant.lease, (grant, ticket, reserved));
    }

    /// A match removes the messages from the entry, so a repeated ack does not match again.
    pub(super) fn cover(&mut self, group_name: &str, lease: LeaseId, acked: &[AckedMessage]) -> Result<Hit, Miss> {
        let (grant, ..) = self.entries.get_mut(&lease).ok_or(Miss::Unknown)?;
        if *grant.group_name != *group_name {
            return Err(Miss::Unknown);
        }
        let (mut first, mut last) = (i64::MAX, -1);
        // A miss removes messages too. The slow path then finishes them, or drops the entry.
        let has_all = acked.iter().all(|message| {
            grant.take(message).map(|offset| (first, last) = (first.min(offset.0), last.max(offset.0))).is_some()
        });
        let is_match = has_all && last - first + 1 == acked.len() as i64;
        let (committed, batch_end) = (Offset(first - 1), Offset(last));
        let advance =
            PositionalAdvance { partition: grant.partition, group: grant.group, lease_id: lease, committed, batch_end };
        let hit = Hit { advance, conflated: None, ends_lease: grant.offsets.is_empty(), is_awaited: grant.is_awaited };
        if hit.ends_lease {
            self.remove(lease);
        }
        if is_match { Ok(hit) } else { Err(Miss::Partial) }
    }

    pub(super) fn extend(&mut self, lease: LeaseId, expires: Instant) {
        if let Some((grant, ..)) = self.entries.get_mut(&lease) {
            grant.expires = grant.expires.max(expires);
        }
    }

    pub(super) fn remove(&mut self, lease: LeaseId) {
        if let Some((_, ticket, _)) = self.entries.remove(&lease) {
            self.by_ticket.remove(&ticket);
        }
    }

    pub(super) fn remove_messages(&mut self, lease: LeaseId, acked: &[AckedMessage]) {
        let Some((grant, ..)) = self.entries.get_mut(&lease) else { return };
        for message in acked {
            grant.take(message);
        }
        if grant.offsets.is_empty() {
            self.remove(lease);
        }
    }

    pub(super) fn evict(&mut self, ticket: LeaseTicket) {
        if let Some(lease) = self.by_ticket.remove(&Some(ticket)) {
            self.entries.remove(&lease);
        }
    }

    pub(super) fn remove_where(&mut self, predicate: impl Fn(&MessagesGrant) -> bool) {
        for (_, (_, ticket, _)) in self.entries.extract_if(|_, (grant, ..)| predicate(grant)) {
            self.by_ticket.remove(&ticket);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.remove_where(|grant| now > grant.expires + EXPIRY_MARGIN);
        self.sweep_at = now + EXPIRY_MARGIN;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}
