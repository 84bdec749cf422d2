//! How many pops wait on the other brokers, and what this broker has told them about its own.
//!
//! The counts travel with other notifications, so they are often outdated. They only decide which broker tries a
//! partition first (`assignment.rs`), and how a backlog is divided.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use foldhash::{HashMap, HashSet};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ReadyGroup, ReadyIndex};
use crate::ids::{GroupId, QueueId};

/// The short form of a broker's id. If two brokers share one, both try the same partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BrokerTag(u32);

impl From<Uuid> for BrokerTag {
    fn from(id: Uuid) -> BrokerTag {
        BrokerTag(id.as_fields().0)
    }
}

/// A queue id, a group id, and the number of the group's waiting pops. `None` means that the broker no longer tracks
/// the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandReport(pub i32, pub i32, pub Option<u16>);

#[derive(Debug)]
struct PeerDemand {
    broker: BrokerTag,
    waiting: u16,
    /// The waiting pops to which this broker has assigned no partition since the report.
    free: u16,
}

#[derive(Debug, Default)]
pub(super) struct Demand {
    peers: BTreeMap<(QueueId, GroupId), Vec<PeerDemand>>,
    reported: HashMap<GroupId, (QueueId, u16)>,
    /// The groups to report with the next notification.
    changed: HashSet<GroupId>,
}

impl Demand {
    /// Returns the groups of a queue that other brokers track.
    pub(super) fn groups_of(&self, queue: QueueId) -> Vec<GroupId> {
        let keys = (queue, GroupId(i32::MIN))..=(queue, GroupId(i32::MAX));
        self.peers.range(keys).map(|((_, group), _)| *group).collect()
    }

    pub(super) fn is_shared(&self, group: &ReadyGroup) -> bool {
        !self.peers_of(group).is_empty()
    }

    /// Picks one of the brokers that have a free pop, and counts that pop as served. They take turns.
    pub(super) fn pick(&mut self, queue: QueueId, group: GroupId) -> Option<BrokerTag> {
        let peers = self.peers.get_mut(&(queue, group))?;
        let nth = peers.iter().position(|peer| peer.free > 0)?;
        peers[nth].free -= 1;
        peers[nth..].rotate_left(1);
        peers.last().map(|peer| peer.broker)
    }

    fn peers_of(&self, group: &ReadyGroup) -> &[PeerDemand] {
        self.peers.get(&(group.queue, group.id)).filter(|_| group.partition.is_none()).map_or(&[], Vec::as_slice)
    }
}

impl ReadyIndex {
    /// The id by which the other brokers know this one.
    pub fn broker_id(&self) -> Uuid {
        self.inner.broker_id
    }

    /// The number of brokers that serve this database, including this one, at the last heartbeat.
    pub fn brokers(&self) -> usize {
        self.inner.brokers.load(Ordering::Relaxed)
    }

    pub fn set_brokers(&self, count: usize) {
        self.inner.brokers.store(count, Ordering::Relaxed);
    }

    /// Returns the number of consumers, on all brokers, among which a backlog should be divided. `asking` pops are
    /// about to lease messages.
    pub fn consumers(&self, group: &ReadyGroup, asking: usize) -> usize {
        // A long poll that has been woken is no longer in the wait list, and may not be asking yet.
        let local = group.long_polls.load(Ordering::Relaxed).max(asking + group.state().waiting());
        if !self.has_peers() {
            return local;
        }
        local + self.inner.demand.lock().peers_of(group).iter().map(|peer| usize::from(peer.waiting)).sum::<usize>()
    }

    /// Whether another broker runs the group's routine scans. It has waiting pops for whatever it finds.
    pub(super) fn is_scanned_elsewhere(&self, group: &ReadyGroup) -> bool {
        let own = BrokerTag::from(self.broker_id());
        self.inner.demand.lock().peers_of(group).iter().any(|peer| peer.waiting > 0 && peer.broker < own)
    }

    pub fn record_demand(&self, broker: BrokerTag, reports: &[DemandReport]) {
        let mut demand = self.inner.demand.lock();
        for &DemandReport(queue, group, waiting) in reports {
            let key = (QueueId(queue), GroupId(group));
            let peers = demand.peers.entry(key).or_default();
            peers.retain(|peer| peer.broker != broker);
            peers.extend(waiting.map(|waiting| PeerDemand { broker, waiting, free: waiting }));
            if peers.is_empty() {
                demand.peers.remove(&key);
            }
        }
    }

    pub fn forget_demand_of(&self, broker: BrokerTag) {
        self.inner.demand.lock().peers.retain(|_, peers| {
            peers.retain(|peer| peer.broker != broker);
            !peers.is_empty()
        });
    }

    pub(super) fn demand_changed(&self, group: &ReadyGroup) {
        if self.has_peers() && group.partition.is_none() {
            self.inner.demand.lock().changed.insert(group.id);
        }
    }

    /// Reports all groups again with the next notification, for a broker that has just started to listen.
    pub fn repeat_demand(&self) {
        let demand = &mut *self.inner.demand.lock();
        demand.changed.extend(demand.reported.keys());
    }

    /// Compares all groups with their last reports. Returns whether one has so many more waiting pops that its report
    /// should not wait for the next notification.
    pub fn review_demand(&self) -> bool {
        let mut current: HashMap<GroupId, u16> =
            self.inner.groups.all().iter().map(|group| (group.id, group.state().demand())).collect();
        let demand = &mut *self.inner.demand.lock();
        let mut is_urgent = false;
        for (group, (_, reported)) in &demand.reported {
            let waiting = current.remove(group);
            if waiting != Some(*reported) {
                demand.changed.insert(*group);
                is_urgent |= waiting > Some(reported.saturating_mul(2));
            }
        }
        demand.changed.extend(current.keys());
        is_urgent || !current.is_empty()
    }

    pub fn take_demand_reports(&self) -> Vec<DemandReport> {
        let changed = std::mem::take(&mut self.inner.demand.lock().changed);
        let report = |id: GroupId| {
            let Some(group) = self.inner.groups.get(id) else {
                let (queue, _) = self.inner.demand.lock().reported.remove(&id)?;
                return Some(DemandReport(queue.0, id.0, None));
            };
            let waiting = group.state().demand();
            self.inner.demand.lock().reported.insert(id, (group.queue, waiting));
            Some(DemandReport(group.queue.0, id.0, Some(waiting)))
        };
        changed.into_iter().filter_map(report).collect()
    }
}
