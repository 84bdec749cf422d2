//! How many pops wait on the other brokers, and what this broker has told them about its own.
//!
//! The counts travel with other notifications, so they are often outdated. They only decide which broker tries a
//! partition first (`mod.rs`), and how a backlog is divided.

use std::collections::BTreeMap;

use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use uuid::Uuid;

use crate::broker::ready::index::{Groups, ReadyGroup};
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
pub struct Demand {
    peers: Mutex<BTreeMap<(QueueId, GroupId), Vec<PeerDemand>>>,
    reports: Mutex<Reports>,
}

#[derive(Debug, Default)]
struct Reports {
    sent: HashMap<GroupId, (QueueId, u16)>,
    /// The groups to report with the next notification.
    changed: HashSet<GroupId>,
}

impl Demand {
    /// Returns the groups of a queue that other brokers track.
    pub(super) fn groups_of(&self, queue: QueueId) -> Vec<GroupId> {
        let keys = (queue, GroupId(i32::MIN))..=(queue, GroupId(i32::MAX));
        self.peers.lock().range(keys).map(|((_, group), _)| *group).collect()
    }

    /// Picks one of the brokers that have a free pop, and counts that pop as served. They take turns.
    pub(super) fn pick(&self, queue: QueueId, group: GroupId) -> Option<BrokerTag> {
        let mut all = self.peers.lock();
        let peers = all.get_mut(&(queue, group))?;
        let nth = peers.iter().position(|peer| peer.free > 0)?;
        peers[nth].free -= 1;
        peers[nth..].rotate_left(1);
        peers.last().map(|peer| peer.broker)
    }

    /// Returns the other brokers that track the group, with the numbers of their waiting pops.
    pub(super) fn of(&self, group: &ReadyGroup) -> SmallVec<(BrokerTag, u16), 4> {
        let all = self.peers.lock();
        let peers = all.get(&(group.queue, group.id)).filter(|_| group.partition.is_none());
        peers.into_iter().flatten().map(|peer| (peer.broker, peer.waiting)).collect()
    }

    pub fn record(&self, broker: BrokerTag, reports: &[DemandReport]) {
        let mut all = self.peers.lock();
        for &DemandReport(queue, group, waiting) in reports {
            let key = (QueueId(queue), GroupId(group));
            let peers = all.entry(key).or_default();
            peers.retain(|peer| peer.broker != broker);
            peers.extend(waiting.map(|waiting| PeerDemand { broker, waiting, free: waiting }));
            if peers.is_empty() {
                all.remove(&key);
            }
        }
    }

    pub fn forget(&self, broker: BrokerTag) {
        self.peers.lock().retain(|_, peers| {
            peers.retain(|peer| peer.broker != broker);
            !peers.is_empty()
        });
    }

    pub(super) fn note_change(&self, group: GroupId) {
        self.reports.lock().changed.insert(group);
    }

    /// Reports all groups again with the next notification, for a broker that has just started to listen.
    pub fn repeat_reports(&self) {
        let reports = &mut *self.reports.lock();
        reports.changed.extend(reports.sent.keys());
    }

    /// Compares all groups with their last reports. Returns whether one has so many more waiting pops that its report
    /// should not wait for the next notification.
    pub fn review_reports(&self, groups: &Groups) -> bool {
        let mut current: HashMap<GroupId, u16> =
            groups.all().iter().map(|group| (group.id, group.state().demand())).collect();
        let reports = &mut *self.reports.lock();
        let mut is_urgent = false;
        for (group, (_, reported)) in &reports.sent {
            let waiting = current.remove(group);
            if waiting != Some(*reported) {
                reports.changed.insert(*group);
                is_urgent |= waiting > Some(reported.saturating_mul(2));
            }
        }
        reports.changed.extend(current.keys());
        is_urgent || !current.is_empty()
    }

    pub fn take_reports(&self, groups: &Groups) -> Vec<DemandReport> {
        let changed = std::mem::take(&mut self.reports.lock().changed);
        let report = |id: GroupId| {
            let Some(group) = groups.get(id) else {
                let (queue, _) = self.reports.lock().sent.remove(&id)?;
                return Some(DemandReport(queue.0, id.0, None));
            };
            let waiting = group.state().demand();
            self.reports.lock().sent.insert(id, (group.queue, waiting));
            Some(DemandReport(group.queue.0, id.0, Some(waiting)))
        };
        changed.into_iter().filter_map(report).collect()
    }
}
