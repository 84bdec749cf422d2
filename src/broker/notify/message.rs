//! The notifications that brokers send each other, and the outbox in which they wait.
//!
//! The outbox merges the changed partitions of a queue into few notifications, numbers them, and keeps each within
//! PostgreSQL's payload limit for `NOTIFY`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::broker::ack::pacing::relay::AckReport;
use crate::broker::catalog::groups::Subscriber;
use crate::broker::messages::appended::Appended;
use crate::broker::ready::Assignment;
use crate::broker::ready::DemandReport;
use crate::broker::ready::{Change, Release};
use crate::ids::{GroupId, LeaseMark, PartitionId, QueueId, QueueName, TenantId};

/// PostgreSQL rejects `NOTIFY` payloads of 8,000 bytes or more.
const PAYLOAD_BYTES_MAX: usize = 7_900;
/// This many partition ids always fit into one notification.
pub(super) const PARTITIONS_PER_MESSAGE: usize = 350;
/// This many ended leases always fit into one notification. Each needs a partition id and 32 bits that identify the
/// lease.
const LEASES_PER_MESSAGE: usize = 240;
/// This many assignments or reports of waiting pops always fit into one notification. Each needs less room than three
/// partition ids.
const HINTS_PER_MESSAGE: usize = 100;
/// This many offers and reports of waiting pops fit beside any notification.
const HINTS_ATTACHED_MAX: usize = 4;
/// This many group ids always fit into one notification.
pub const GROUPS_PER_MESSAGE: usize = 500;
/// The maximum number of partitions with an unsent notification. Beyond it, notifications name only the queue.
const PENDING_PARTITIONS_MAX: usize = 20_000;
/// This many partitions are sent without waiting for another notification, so that the outbox does not overflow.
const PENDING_PARTITIONS_IDLE_MAX: usize = 2_000;

/// A notification from one broker to the others. The variant names are part of the wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notification {
    /// The sender has just started listening, and the other brokers should add it to their peers.
    Hello,
    /// A heartbeat. Like every notification it has a sequence number, which shows receivers whether they missed one.
    Beat,
    /// Messages were committed. Holds the queue id and the partition ids.
    Landed(i32, Vec<i64>),
    /// Messages were committed to this queue, in too many partitions to list.
    LandedWidely(i32),
    /// Leases ended with all of their messages completed, unless [`Details::is_ack`] is set. Holds the group id and the
    /// partition ids.
    Released(i32, Vec<i64>),
    /// A lease ended and its messages will be redelivered. Holds the group id, the partition id and the delay in
    /// milliseconds.
    Returned(i32, i64, u64),
    /// Empty partitions of these queues were removed.
    Emptied(Vec<i32>),
    /// The options of a queue changed.
    Configured(WireQueueName),
    /// A queue was deleted. Holds its name and id.
    Deleted(WireQueueName, i32),
    /// These consumer groups were deleted, or their cursors were repositioned or deleted. Holds the group ids.
    GroupsChanged(Vec<i32>),
    /// One cursor was moved. Holds the queue id, group id and partition id.
    CursorMoved(i32, i32, i64),
    /// An operator setting, such as maintenance mode, was changed in the database. Holds a request number. Receivers
    /// reload the settings and reply with `SwitchesRead` and the same number.
    SwitchTurned(u64),
    /// A broker's reply to `SwitchTurned`, after it has reloaded the operator settings. Holds the id of the broker that
    /// sent `SwitchTurned`, and that notification's request number.
    SwitchesRead(Uuid, u64),
    /// A commit of the sender has an unknown outcome, so anything may have changed.
    CommitLost,
    /// A notification from a newer broker version that this version cannot parse.
    #[serde(skip)]
    Unknown,
}

/// A queue name in a notification. Queues of the default tenant are encoded by name alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WireQueueName {
    Default(String),
    /// A tenant id and a queue name.
    Of(Uuid, String),
}

impl From<QueueName<&str>> for WireQueueName {
    fn from(QueueName { tenant, name }: QueueName<&str>) -> WireQueueName {
        match tenant {
            TenantId::DEFAULT => WireQueueName::Default(name.to_owned()),
            tenant => WireQueueName::Of(tenant.0, name.to_owned()),
        }
    }
}

impl From<WireQueueName> for QueueName {
    fn from(name: WireQueueName) -> QueueName {
        match name {
            WireQueueName::Default(name) => QueueName { tenant: TenantId::DEFAULT, name },
            WireQueueName::Of(tenant, name) => QueueName { tenant: TenantId(tenant), name },
        }
    }
}

/// A notification with its sender and sequence number, as it is serialized for `NOTIFY`.
#[derive(Serialize, Deserialize)]
pub struct Envelope {
    pub from: Uuid,
    /// The sender's sequence number, starting at 1.
    pub number: u64,
    pub word: Notification,
    #[serde(flatten)]
    pub details: Details,
}

/// Optional parts of notifications. Add new data here, because the previous release ignores an unknown field, but cannot
/// parse a changed [`Notification`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// For [`Notification::Released`], a 32-bit tag that identifies the ended lease of each partition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<Option<u32>>,
    /// Turns [`Notification::Released`] and [`Notification::Returned`] into a [`Change`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_ack: Option<bool>,
    /// The id of the queue of [`Notification::Configured`], or of the partitions in `expired`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<i32>,
    /// For [`Notification::Configured`], whether all partitions wait as long as before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_waits: bool,
    /// For [`Notification::Beat`], the partitions in which retention has deleted unfinished messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired: Vec<i64>,
    /// For [`Notification::GroupsChanged`], the groups whose subscriptions may have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscribers: Vec<Subscriber>,
    /// For [`Notification::Landed`] and [`Notification::Returned`], the brokers that should try the partitions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assigned: Vec<Assignment>,
    /// Partitions with messages for which the sender has no waiting pop.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offered: Vec<Assignment>,
    /// The sender's waiting pops, for the groups in which they have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<DemandReport>,
    /// The acks that the sender has received for batches whose size another broker chose.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acks: Vec<AckReport>,
    /// Whether the sender is stopping, and has announced all its commits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_last: bool,
}

impl Details {
    /// Returns the event that `is_ack` stands for. An awaited one travels as [`Notification::Returned`].
    pub(super) fn changed(&self, is_awaited: bool) -> Option<Release> {
        self.is_ack.map(|is_ack| Release::Changed(Change { is_ack, is_awaited }))
    }
}

impl Envelope {
    /// Parses a payload. An unrecognized notification becomes [`Notification::Unknown`], so that its sequence number
    /// still counts.
    pub fn read(payload: &str) -> Option<Envelope> {
        #[derive(Deserialize)]
        struct Header {
            from: Uuid,
            number: u64,
        }
        let known: Option<Envelope> = serde_json::from_str(payload).ok();
        known.or_else(|| {
            tracing::debug!(payload, "received a notification that this version does not understand");
            let Header { from, number } = serde_json::from_str(payload).ok()?;
            Some(Envelope { from, number, word: Notification::Unknown, details: Details::default() })
        })
    }
}

/// Whether a busy broker may hold a notification back briefly, so that several share a statement (`sending.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// A pop on another broker may be waiting for it.
    Urgent,
    /// It reports work that this broker does itself. A pop that names its partition may still be waiting for it, because
    /// brokers do not report such pops.
    Routine,
    /// It rarely matters, and waits for the next statement or the sender's periodic review.
    Idle,
}

impl Urgency {
    pub fn routine_if(is_routine: bool) -> Urgency {
        if is_routine { Urgency::Routine } else { Urgency::Urgent }
    }
}

/// The notifications that this broker has queued for the other brokers.
#[derive(Debug, Default)]
pub struct Outbox {
    from: Uuid,
    pending: Mutex<Pending>,
    urgent: Notify,
    routine: Notify,
    /// The sequence number of the last notification.
    last_number: AtomicU64,
    /// Set when a notification was skipped. The next one then leaves a gap in the sequence numbers, which makes
    /// receivers resynchronize.
    has_skipped: AtomicBool,
}

type EndedLease = (PartitionId, Option<LeaseMark>);

#[derive(Debug, Default)]
struct Pending {
    landed: BTreeMap<QueueId, Option<BTreeMap<PartitionId, Vec<Assignment>>>>,
    /// By group and [`Details::is_ack`].
    released: BTreeMap<(GroupId, Option<bool>), BTreeSet<EndedLease>>,
    partitions: usize,
    notifications: Vec<(Notification, Details)>,
}

impl Outbox {
    /// Creates an empty outbox for the broker with the id `from`.
    pub fn new(from: Uuid) -> Outbox {
        Outbox { from, ..Outbox::default() }
    }

    /// The id of the sending broker.
    pub fn from(&self) -> Uuid {
        self.from
    }

    /// Queues a notification for the other brokers.
    pub fn enqueue(&self, word: Notification) {
        self.enqueue_with(word, Details::default());
    }

    pub(super) fn enqueue_with(&self, word: Notification, details: Details) {
        self.pending.lock().notifications.push((word, details));
        self.signal(Urgency::Urgent);
    }

    /// Queues a notification that these partitions have new messages. If the outbox already lists too many partitions,
    /// the notification names only the queue.
    pub fn enqueue_appended(&self, appended: Vec<(Appended, Vec<Assignment>)>, urgency: Urgency) {
        let mut pending = self.pending.lock();
        for (append, mut assigned) in appended {
            assigned.truncate(HINTS_PER_MESSAGE);
            if pending.partitions >= PENDING_PARTITIONS_MAX {
                pending.landed.insert(append.queue, None);
            } else if let Some(set) = pending.landed.entry(append.queue).or_insert_with(|| Some(BTreeMap::new()))
                && set.insert(append.partition, assigned).is_none()
            {
                pending.partitions += 1;
            }
        }
        drop(pending);
        self.signal(urgency);
    }

    /// Queues a [`Notification::Released`]. If too many notifications are waiting to be sent, it is skipped. Receivers
    /// then see a gap in the sequence numbers and resynchronize.
    pub fn enqueue_released(&self, group: GroupId, partition: PartitionId, release: Release, urgency: Urgency) {
        let (is_ack, lease) = match release {
            Release::Finished(lease) => (None, lease),
            Release::Changed(change) => (Some(change.is_ack), None),
            Release::Redeliver => (Some(false), None),
        };
        let mut pending = self.pending.lock();
        if pending.partitions >= PENDING_PARTITIONS_MAX {
            self.mark_skipped();
        } else if pending.released.entry((group, is_ack)).or_default().insert((partition, lease)) {
            pending.partitions += 1;
        }
        let is_crowded = urgency == Urgency::Idle && pending.partitions >= PENDING_PARTITIONS_IDLE_MAX;
        drop(pending);
        self.signal(if is_crowded { Urgency::Routine } else { urgency });
    }

    /// Sends the queued notifications now if they report the end of a lease on any of these partitions. Another broker has
    /// stored messages there, and its pop may have found the lease.
    pub fn hurry_releases(&self, appended: &[Appended]) {
        let pending = self.pending.lock();
        let is_released = |&Appended { partition, .. }: &Appended| {
            let leases = pending.released.iter().filter(|((_, is_ack), _)| is_ack.is_none());
            let mut next = leases.filter_map(|(_, set)| set.range((partition, None)..).next());
            next.any(|(released, _)| *released == partition)
        };
        if appended.iter().any(is_released) {
            self.signal(Urgency::Urgent);
        }
    }

    fn signal(&self, urgency: Urgency) {
        if urgency != Urgency::Idle {
            self.signal_of(urgency).notify_one();
        }
    }

    fn signal_of(&self, urgency: Urgency) -> &Notify {
        match urgency {
            Urgency::Urgent => &self.urgent,
            Urgency::Routine | Urgency::Idle => &self.routine,
        }
    }

    /// Records that a notification was not sent, so that the next one leaves a gap in the sequence numbers.
    pub fn mark_skipped(&self) {
        self.has_skipped.store(true, Ordering::Release);
    }

    /// Waits until a notification of this urgency has been queued.
    pub async fn filled(&self, urgency: Urgency) {
        self.signal_of(urgency).notified().await;
    }

    /// Empties the outbox, and returns its notifications as sequence numbers with serialized payloads. `offers`
    /// follow them. The reports of waiting pops are taken only if there is something else to send.
    pub fn take(&self, offers: &[Assignment], reports: impl FnOnce() -> Vec<DemandReport>) -> Vec<(u64, String)> {
        let Pending { landed, released, notifications: mut all, .. } = std::mem::take(&mut *self.pending.lock());
        for ((group, is_ack), set) in released {
            let ended: Vec<_> = set.into_iter().map(|(partition, lease)| (partition.0, lease.map(|l| l.0))).collect();
            all.extend(ended.chunks(LEASES_PER_MESSAGE).map(|chunk| {
                let (partitions, leases) = chunk.iter().copied().unzip();
                let leases = if is_ack.is_some() { Vec::new() } else { leases };
                (Notification::Released(group.0, partitions), Details { leases, is_ack, ..Details::default() })
            }));
        }
        for (queue, partitions) in landed {
            match partitions {
                None => all.push(without_details(Notification::LandedWidely(queue.0))),
                Some(partitions) => all.extend(landed_in(queue, partitions)),
            }
        }
        if all.is_empty() && offers.is_empty() {
            return Vec::new();
        }
        add_hints(&mut all, offers, reports());
        if self.has_skipped.swap(false, Ordering::AcqRel) {
            // Skip one sequence number, so that receivers notice the missing notification.
            self.last_number.fetch_add(1, Ordering::AcqRel);
        }
        let from = self.from;
        let payloads = all.into_iter().filter_map(|(word, details)| {
            let number = self.last_number.fetch_add(1, Ordering::AcqRel) + 1;
            serde_json::to_string(&Envelope { from, number, word, details }).ok().map(|payload| (number, payload))
        });
        payloads.filter(|(_, payload)| payload.len() <= PAYLOAD_BYTES_MAX).collect()
    }
}

/// Divides the changed partitions of a queue among notifications.
fn landed_in(queue: QueueId, partitions: BTreeMap<PartitionId, Vec<Assignment>>) -> Vec<(Notification, Details)> {
    let mut all: Vec<(Notification, Details)> = Vec::new();
    for (partition, assigned) in partitions {
        match all.last_mut() {
            Some((Notification::Landed(_, ids), details))
                if ids.len() + 3 * (details.assigned.len() + assigned.len()) < PARTITIONS_PER_MESSAGE =>
            {
                ids.push(partition.0);
                details.assigned.extend(assigned);
            }
            _ => {
                all.push((Notification::Landed(queue.0, vec![partition.0]), Details { assigned, ..Details::default() }))
            }
        }
    }
    all
}

/// Adds offers and reports to the last notification or to heartbeats.
fn add_hints(all: &mut Vec<(Notification, Details)>, offers: &[Assignment], reports: Vec<DemandReport>) {
    if let Some((_, details)) = all.last_mut().filter(|_| offers.len() + reports.len() <= HINTS_ATTACHED_MAX) {
        (details.offered, details.waiting) = (offers.to_vec(), reports);
        return;
    }
    let reports =
        reports.chunks(HINTS_PER_MESSAGE).map(|some| Details { waiting: some.to_vec(), ..Details::default() });
    let offers = offers.chunks(HINTS_PER_MESSAGE).map(|some| Details { offered: some.to_vec(), ..Details::default() });
    all.extend(reports.chain(offers).map(|details| (Notification::Beat, details)));
}

fn without_details(word: Notification) -> (Notification, Details) {
    (word, Details::default())
}

#[cfg(test)]
mod tests;
