//! What a claim can find in a partition, and the events that end a partition's wait.

use std::time::{Duration, Instant};

use crate::ids::LeaseMark;

/// A check that no pop is known to wait for may be this late. A shorter wait therefore ends with a claim instead.
pub const CHECK_DELAY_MAX: Duration = Duration::from_millis(250);

/// Why and how long pops should not try a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// When the wait ends without any event. `None` leaves the end to a check, or to the poll of blocked partitions.
    pub until: Option<Instant>,
    /// Whether a message is known to be deliverable when the wait ends. Otherwise its end leads to a check.
    pub more: bool,
    /// Whether a new message ends the wait. It does on an unordered queue, and with the option `windowBuffer`.
    pub eager: bool,
    /// Whether an ack on an unordered queue may end the wait.
    pub awaits_ack: bool,
    /// The lease that blocks the partition, if this broker granted it.
    pub lease: Option<LeaseMark>,
}

impl Hold {
    /// Nothing is known about the partition, so every event may matter.
    pub const UNKNOWN: Hold = Hold { until: None, more: false, eager: true, awaits_ack: true, lease: None };

    /// A backlog that new messages cannot overtake waits until this time.
    pub fn backlog(until: Instant) -> Hold {
        Hold { until: Some(until), more: true, eager: false, awaits_ack: false, lease: None }
    }

    /// This broker has leased the partition of an ordered queue. `more` says whether messages follow the leased ones.
    pub fn leased(until: Instant, more: bool, lease: LeaseMark) -> Hold {
        Hold { more, lease: Some(lease), ..Hold::backlog(until) }
    }
}

/// The state of a partition after a pop has tried to lease it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The partition has no messages to deliver.
    Empty,
    /// The partition may still have messages, and should be offered to the next pop.
    Again,
    Hold(Hold),
    /// Like `Hold`, but a message also waits for the end of a suspect's lease in another partition.
    Blocked(Hold),
}

/// How a lease, or a part of it, has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Release {
    /// All messages of a lease on an ordered queue were completed, so only later messages remain. The value identifies
    /// the lease, if known.
    Finished(Option<LeaseMark>),
    /// Some or all of the leased messages must be redelivered now.
    Redeliver,
    /// Only the database can tell whether anything has become deliverable.
    Changed(Change),
}

/// An event that may end a partition's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Change {
    /// Whether the event has only finished messages of an unordered queue, and so matters only to those that wait for them.
    pub is_ack: bool,
    /// Whether other messages usually wait for such an event, for example because it frees a slot.
    pub is_awaited: bool,
}

impl Release {
    /// A message was postponed for longer than [`CHECK_DELAY_MAX`], and holds back nothing more than before.
    pub const POSTPONED: Release = Release::Changed(Change { is_ack: false, is_awaited: false });
    /// A lease has ended in a way that lets a known backlog continue, and leaves the rest in doubt.
    pub const ENDED: Release = Release::Changed(Change { is_ack: false, is_awaited: true });

    /// Messages were returned, and must be redelivered after `wait`. Only a read of the database may set a deadline,
    /// because this event can be older than one that has ended the wait.
    pub fn after(wait: Duration) -> Release {
        if wait > CHECK_DELAY_MAX { Release::POSTPONED } else { Release::Redeliver }
    }

    /// Messages of an unordered queue were finished.
    pub const fn acked(is_awaited: bool) -> Release {
        Release::Changed(Change { is_ack: true, is_awaited })
    }
}
