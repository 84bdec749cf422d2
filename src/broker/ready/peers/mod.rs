//! Lets one broker try a partition that has become ready, instead of all (`docs/internals/decisions/waiting.md`).
//!
//! The broker that announces the messages *assigns* the partition: to itself if it has a waiting pop, and otherwise to
//! a broker that has reported one (`demand.rs`). The others defer it (`index/watches.rs`). Without a known waiting pop,
//! every broker lists it. A broker that has no pop for an assigned partition *offers* it to the others in the same way.
//!
//! None of this runs on a single broker.

mod demand;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use uuid::Uuid;

use super::index::holds::{Hold, Readiness, Release};
use super::index::state::GroupState;
use super::index::{Groups, ReadyGroup};
use crate::broker::messages::appended::Appended;
use crate::ids::{GroupId, LeaseMark, PartitionId};
pub use demand::DemandReport;
use demand::{BrokerTag, Demand};

/// The most unsent offers. The other brokers' checks find any further partitions.
const OFFERS_MAX: usize = 20_000;

/// A group id, a partition id, and the broker that should try the partition. `None` stands for every broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment(pub i32, pub i64, pub Option<BrokerTag>);

/// What this broker knows of the other brokers' pops, and the partitions that it offers to them.
#[derive(Debug)]
pub struct PeerBrokers {
    groups: Arc<Groups>,
    /// The id by which the other brokers know this one.
    pub id: Uuid,
    has_any: AtomicBool,
    brokers: AtomicUsize,
    pub demand: Demand,
    unsent_offers: Mutex<Vec<Assignment>>,
    /// Signals an offer, or a pop that has found a partition held. Queued notifications should then be sent.
    pub needed: Notify,
}

impl PeerBrokers {
    pub fn new(groups: &Arc<Groups>) -> PeerBrokers {
        PeerBrokers {
            groups: groups.clone(),
            id: Uuid::new_v4(),
            has_any: AtomicBool::new(false),
            brokers: AtomicUsize::new(1),
            demand: Demand::default(),
            unsent_offers: Mutex::default(),
            needed: Notify::new(),
        }
    }

    /// Whether other brokers serve this database, and can therefore end leases.
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    pub fn set_any(&self, any: bool) {
        self.has_any.store(any, Ordering::Release);
    }

    /// The number of brokers that serve this database, including this one, at the last heartbeat.
    pub fn brokers(&self) -> usize {
        self.brokers.load(Ordering::Relaxed)
    }

    pub fn set_brokers(&self, count: usize) {
        self.brokers.store(count, Ordering::Relaxed);
    }

    fn is_shared(&self, group: &ReadyGroup) -> bool {
        self.has_any() && !self.demand.of(group).is_empty()
    }

    /// Returns the number of the group's pops that wait on other brokers.
    pub fn waiting(&self, group: &ReadyGroup) -> usize {
        if self.has_any() { self.demand.of(group).iter().map(|(_, waiting)| usize::from(*waiting)).sum() } else { 0 }
    }

    /// Whether another broker runs the group's routine scans. It has waiting pops for whatever it finds.
    pub fn is_scanned_elsewhere(&self, group: &ReadyGroup) -> bool {
        self.demand.of(group).iter().any(|(broker, waiting)| *waiting > 0 && *broker < self.id.into())
    }

    /// Reports the group's waiting pops with the next notification.
    pub fn demand_changed(&self, group: &ReadyGroup) {
        if self.has_any() && group.partition.is_none() {
            self.demand.note_change(group.id);
        }
    }

    /// Assigns a partition in which this broker has stored messages, for each group that also pops elsewhere.
    /// Also returns whether there are such groups, and this broker serves all of them without waiting for another broker.
    pub fn assign_appended(&self, append: Appended, handed_over: &[(PartitionId, GroupId)]) -> (Vec<Assignment>, bool) {
        let Appended { queue, partition, .. } = append;
        let groups = self.demand.groups_of(queue);
        let mut is_served_here = !groups.is_empty();
        let assign = |group: GroupId| {
            let serves = |group: Arc<ReadyGroup>| {
                let state = group.state();
                is_served_here &= !state.is_held_by_others(partition);
                state.has_free_pop() || state.is_busy(partition)
            };
            let is_own =
                handed_over.binary_search(&(partition, group)).is_ok() || self.groups.get(group).is_some_and(serves);
            is_served_here &= is_own;
            let broker = if is_own { self.id.into() } else { self.demand.pick(queue, group)? };
            Some(Assignment(group.0, partition.0, Some(broker)))
        };
        let assignments = groups.into_iter().filter_map(assign).collect();
        (assignments, is_served_here)
    }

    /// Whether this broker has granted the lease, and therefore continues with the partition after it.
    pub fn has_granted(&self, group: GroupId, partition: PartitionId, lease: LeaseMark) -> bool {
        self.groups.get(group).is_some_and(|group| group.state().watches.has_granted(partition, lease))
    }

    /// Records that another broker has no pop for these partitions.
    pub fn offered(&self, offers: &[Assignment]) {
        for &Assignment(group, partition, broker) in offers {
            if let Some(group) = self.groups.get(GroupId(group)) {
                self.arrive(&group, PartitionId(partition), broker);
            }
        }
    }

    /// Lists a partition with new messages, unless it can be left to the `broker` to which it is assigned.
    pub fn arrive(&self, group: &ReadyGroup, partition: PartitionId, broker: Option<BrokerTag>) {
        if broker.is_none() && !self.is_shared(group) {
            return group.state().mark(partition);
        }
        let is_own = broker == Some(self.id.into());
        self.offering(group, partition, |state| {
            state.note_arrival(partition, is_own);
            // A listed partition may have been assigned to this broker, whose woken pop is about to take it.
            let may_defer = broker.is_some() && !is_own && !state.is_busy(partition) && !state.is_assigned(partition);
            if !(may_defer && state.defer(partition)) {
                state.mark(partition);
            }
        });
        if is_own {
            self.demand_changed(group);
        }
    }

    /// Chooses the broker that redelivers the messages of a lease that has ended here.
    pub fn assign_returned(&self, group: GroupId) -> Option<BrokerTag> {
        let group = self.groups.get(group)?;
        let has_free_pop = group.state().has_free_pop();
        if has_free_pop { Some(self.id.into()) } else { self.demand.pick(group.queue, group.id) }
    }

    /// Applies the end of a lease that all brokers learn of. What remains after a completed lease is left to the broker that
    /// granted it, and a redelivery to `broker`.
    pub fn released(&self, id: GroupId, partition: PartitionId, release: Release, broker: Option<BrokerTag>) {
        for group in self.groups.of_cursor(id, partition) {
            if group.partition.is_some() || release == Release::acked(false) {
                group.state().released(partition, release);
                continue;
            }
            let (is_shared, is_own) = (self.is_shared(&group), broker == Some(self.id.into()));
            self.offering(&group, partition, |state| {
                let may_defer = if let Release::Finished(lease) = release {
                    state.note_finished(partition, lease) && is_shared
                } else {
                    let was_assigned = state.is_assigned(partition);
                    state.watches.note_returned(partition, is_own || was_assigned);
                    broker.is_some() && !is_own && !was_assigned
                };
                if may_defer && state.defer(partition) {
                    state.note_lease_ended();
                } else {
                    state.released(partition, release);
                }
            });
            if is_own {
                self.demand_changed(&group);
            }
        }
    }

    /// Watches a partition that a pop has leased or found held.
    pub fn watch_hold(&self, group: &ReadyGroup, partition: PartitionId, verdict: Readiness) {
        let Readiness::Hold(Hold { lease, eager, .. }) = verdict else { return };
        if lease.is_none() && !eager {
            // The broker that holds the partition may not have heard of the new messages yet.
            self.needed.notify_one();
        }
        if group.partition.is_none() {
            group.state().watches.note_hold(partition, lease);
        } else if let Some(whole) = self.groups.get(group.id).filter(|_| lease.is_some()) {
            whole.state().watches.note_hold(partition, lease);
        }
    }

    /// Applies `change`. If that lists an assigned partition without waking a pop, it is offered to the other brokers.
    /// It stays listed here, because a consumer that has just acknowledged usually returns at once.
    pub fn offering<T>(
        &self,
        group: &ReadyGroup,
        partition: PartitionId,
        change: impl FnOnce(&mut GroupState) -> T,
    ) -> T {
        let mut state = group.state();
        let had_free_pop = state.has_free_pop();
        let result = change(&mut state);
        let is_offered = !had_free_pop && state.give_up_assignment(partition);
        drop(state);
        if is_offered && self.is_shared(group) {
            let broker = self.demand.pick(group.queue, group.id);
            let mut offers = self.unsent_offers.lock();
            if offers.len() < OFFERS_MAX {
                offers.push(Assignment(group.id.0, partition.0, broker));
            }
            self.needed.notify_one();
        }
        result
    }

    pub fn take_offers(&self) -> Vec<Assignment> {
        std::mem::take(&mut *self.unsent_offers.lock())
    }
}
