//! The lease registry: an in-memory record of the leases that this broker has granted. It lets an ack skip reading its
//! cursor.
//!
//! Each partition with a lease has an actor, which starts on demand and stops when it has no leases left. This file
//! maps partitions to their actors, and limits their total memory by evicting the least recently used leases. An ack
//! for a lease that is not registered reads the cursor from PostgreSQL, and has the same result.

pub mod expiry;
pub mod lease;
pub mod lease_order;
pub mod partition;
#[cfg(test)]
mod tests;
pub mod threads;
pub mod unordered;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use actix::dev::SendError;
use actix::{Actor, Addr, Handler, Message};
use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::coverage::Miss;
use super::fusion::{AckShard, Covered, FlushPermit, WaitingAdvance};
use super::meter::AckMeter;
use crate::ids::{GroupId, LeaseId, PartitionId, QueueId};
use lease::LeaseGrant;
use lease_order::{LeaseOrder, LeaseTicket};
use partition::{AckedIds, Cover, Extended, Grant, Granted, MAILBOX_MAX, PartitionActor, Removal, Reserved};
use threads::Arbiters;
use unordered::MessagesGrant;

/// The measured memory use of one partition's actor, excluding its leases (`cargo bench --bench lease_memory`).
const ACTOR_BYTES: usize = 1152;
/// The memory use of one registered lease, excluding the consumer group's name.
const LEASE_BYTES: usize = 304;
/// Eviction starts when less than `1 / HEADROOM` of the memory limit is free. It must start early, because an evicted
/// lease is freed a little later, on its actor's thread.
const HEADROOM: usize = 16;

/// Maps each partition to the actor that holds its leases, and limits their memory.
#[derive(Debug)]
pub struct LeaseRegistry {
    actors: DashMap<PartitionId, Addr<PartitionActor>, RandomState>,
    arbiters: Arbiters,
    shards: Vec<Arc<AckShard>>,
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The eviction order. To avoid deadlock, never access `actors` while holding this lock.
    order: Mutex<LeaseOrder>,
    meter: Arc<AckMeter>,
}

impl LeaseRegistry {
    /// Creates an empty lease registry. `shards` are the group-commit queues for acks, and are empty if fusion is off.
    pub fn new(
        arbiters: Arbiters,
        shards: Vec<Arc<AckShard>>,
        bytes_max: usize,
        meter: Arc<AckMeter>,
    ) -> Arc<LeaseRegistry> {
        let registry = Arc::new(LeaseRegistry {
            actors: DashMap::default(),
            arbiters,
            shards,
            bytes: AtomicUsize::new(0),
            bytes_max,
            order: Mutex::default(),
            meter,
        });
        expiry::start(&registry, registry.arbiters.threads());
        registry
    }

    /// Registers a lease, and evicts the least recently used one if memory is short. If memory is still exhausted or
    /// the actor's mailbox is full, the lease is not registered, which only makes its ack slower.
    pub fn granted(self: &Arc<LeaseRegistry>, grant: LeaseGrant) {
        self.register(grant.partition, LEASE_BYTES + grant.group_name.len(), Grant::Batch(grant));
    }

    /// Like [`LeaseRegistry::granted`], for a lease on an unordered queue.
    pub fn granted_messages(self: &Arc<LeaseRegistry>, grant: MessagesGrant) {
        let bytes = 2 * LEASE_BYTES + grant.group_name.len() + unordered::MESSAGE_BYTES * grant.offsets.len();
        self.register(grant.partition, bytes, Grant::Messages(grant));
    }

    fn register(self: &Arc<LeaseRegistry>, partition: PartitionId, bytes: usize, grant: Grant) {
        self.evict_if_needed(bytes + ACTOR_BYTES);
        let Some(mut reserved) = self.reserve(bytes) else {
            self.meter.unregistered.increment(1);
            return;
        };
        reserved.ticket = Some(self.order.lock().enter(partition));
        let granted = Granted { grant, reserved };
        match self.actors.entry(partition) {
            Entry::Vacant(entry) => {
                if let Some(actor) = self.start(partition, granted) {
                    entry.insert(actor);
                }
            }
            Entry::Occupied(mut entry) => match entry.get().try_send(granted) {
                Ok(()) => {}
                Err(SendError::Full(_)) => self.meter.unregistered.increment(1),
                Err(SendError::Closed(granted)) => {
                    // The actor's mailbox is closed, which happens here only after a panic. Start a new actor.
                    match self.start(partition, granted) {
                        Some(actor) => entry.insert(actor),
                        None => entry.remove(),
                    };
                }
            },
        }
    }

    /// Evicts the least recently used lease if `bytes` more would bring the registry close to its memory limit.
    fn evict_if_needed(&self, bytes: usize) {
        let wanted = self.bytes.load(Ordering::Relaxed).saturating_add(bytes);
        if wanted <= self.bytes_max - self.bytes_max / HEADROOM {
            return;
        }
        let oldest = self.order.lock().oldest();
        if let Some((ticket, partition)) = oldest {
            self.meter.evicted.increment(1);
            self.send(partition, Removal::Evicted(ticket));
        }
    }

    fn start(self: &Arc<LeaseRegistry>, partition: PartitionId, first: Granted) -> Option<Addr<PartitionActor>> {
        let Some(reserved) = self.reserve(ACTOR_BYTES) else {
            self.meter.unregistered.increment(1);
            return None;
        };
        let registry = self.clone();
        Some(PartitionActor::start_in_arbiter(self.arbiters.of(self.slot(partition)), move |ctx| {
            ctx.set_mailbox_capacity(MAILBOX_MAX);
            PartitionActor::new(partition, registry, reserved, first)
        }))
    }

    /// Returns whether a lease of this partition may be registered. This is a cheap check to run before
    /// [`Self::cover`].
    pub fn knows(&self, partition: PartitionId) -> bool {
        self.actors.contains_key(&partition)
    }

    /// Asks the partition's actor whether an ack matches the delivered batch exactly. `permit` reserves room in the
    /// next group commit. If it is given, a matching ack joins that commit, and the reply arrives after COMMIT.
    pub fn cover(
        &self,
        partition: PartitionId,
        group_name: Arc<str>,
        lease_id: LeaseId,
        acked: impl Into<AckedIds>,
        permit: Option<FlushPermit>,
    ) -> Result<oneshot::Receiver<Covered>, Miss> {
        let (reply, result) = oneshot::channel();
        let actor = self.actors.get(&partition).ok_or(Miss::Unknown)?;
        match actor.try_send(Cover { group_name, lease_id, acked: acked.into(), permit, reply }) {
            Ok(()) => Ok(result),
            Err(SendError::Full(_)) => Err(Miss::Busy),
            Err(SendError::Closed(_)) => Err(Miss::Unknown),
        }
    }

    /// Records that the lease on these partitions was extended until `expires`.
    pub fn extended(&self, lease_id: LeaseId, partitions: &[PartitionId], expires: Instant) {
        for partition in partitions {
            self.send(*partition, Extended { lease_id, expires });
        }
    }

    pub(super) fn resolved(&self, partition: PartitionId, resolved: partition::Resolved) {
        self.send(partition, resolved);
    }

    /// Removes a group's lease on a partition. If `lease_id` is given, only a lease with that id is removed.
    pub fn dropped(&self, partition: PartitionId, group: GroupId, lease_id: Option<LeaseId>) {
        self.send(partition, Removal::Dropped { group, lease_id });
    }

    /// Notifies the partition's actor that a lease has expired. Returns false if its mailbox is full.
    pub(super) fn expired(&self, partition: PartitionId) -> bool {
        let sent = self.actors.get(&partition).map(|actor| actor.try_send(Removal::Expired));
        !matches!(sent, Some(Err(SendError::Full(_))))
    }

    /// Removes all leases of a consumer group.
    pub fn forget_group(&self, group: GroupId) {
        self.send_to_all(Removal::Dropped { group, lease_id: None });
    }

    /// Removes all leases of a queue.
    pub fn forget_queue(&self, queue: QueueId) {
        self.send_to_all(Removal::QueueGone(queue));
    }

    /// Sends a message to every actor. This is expensive, so use it only for seeks and deletions.
    fn send_to_all(&self, removal: Removal) {
        for actor in &self.actors {
            let _ = actor.try_send(removal);
        }
    }

    fn send<M>(&self, partition: PartitionId, message: M)
    where
        M: Message<Result = ()> + Send + 'static,
        PartitionActor: Handler<M>,
    {
        // If the mailbox is full, the message is dropped. That can leave a stale lease in the registry, which is
        // harmless because PostgreSQL validates every lease.
        let _ = self.actors.get(&partition).map(|actor| actor.try_send(message));
    }

    /// Removes `actor` from the map, so that it receives no new messages. Returns false if it was not in the map.
    pub(super) fn delist(&self, partition: PartitionId, actor: &Addr<PartitionActor>) -> bool {
        self.actors.remove_if(&partition, |_, listed| listed == actor).is_some()
    }

    /// Puts an actor that was about to stop back into the map. Returns false if another actor has replaced it.
    pub(super) fn relist(&self, partition: PartitionId, actor: Addr<PartitionActor>) -> bool {
        match self.actors.entry(partition) {
            Entry::Vacant(entry) => {
                entry.insert(actor);
                true
            }
            Entry::Occupied(_) => false,
        }
    }

    /// Queues a cursor update for the next group commit.
    pub(super) fn fuse(&self, partition: PartitionId, pending: WaitingAdvance) {
        if let Some(shard) = self.shards.get(self.slot(partition)) {
            shard.push(pending);
        }
    }

    /// Returns the group-commit queue for this partition's acks, or `None` if ack fusion is switched off.
    pub fn shard(&self, partition: PartitionId) -> Option<&Arc<AckShard>> {
        self.shards.get(self.slot(partition))
    }

    pub fn shards(&self) -> &[Arc<AckShard>] {
        &self.shards
    }

    #[allow(clippy::disallowed_methods, reason = "no ack calls it")]
    pub fn actors(&self) -> usize {
        self.actors.len()
    }

    /// Stops all actors and their threads.
    pub fn stop(&self) {
        self.actors.clear();
        self.arbiters.stop();
    }

    /// Returns the index of the group-commit queue for a partition. The id is hashed to spread consecutive ids evenly.
    fn slot(&self, partition: PartitionId) -> usize {
        let mixed = (partition.0 as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (mixed as usize) % self.shards.len().max(1)
    }

    fn reserve(self: &Arc<LeaseRegistry>, bytes: usize) -> Option<Reserved> {
        let fits = |used: usize| used.checked_add(bytes).filter(|used| *used <= self.bytes_max);
        self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, fits).ok()?;
        self.meter.registry_bytes.increment(bytes as f64);
        Some(Reserved { registry: self.clone(), bytes, ticket: None })
    }

    /// Marks a lease as recently used, which postpones its eviction.
    pub(super) fn used(&self, ticket: LeaseTicket) {
        self.order.lock().used(ticket);
    }

    pub(super) fn release(&self, bytes: usize, ticket: Option<LeaseTicket>) {
        if let Some(ticket) = ticket {
            self.order.lock().leave(ticket);
        }
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.meter.registry_bytes.decrement(bytes as f64);
    }
}
