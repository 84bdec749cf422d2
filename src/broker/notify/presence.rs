//! Tracks the sequence numbers of received notifications, to detect lost ones.
//!
//! Every broker numbers its notifications, and sends at least one per second while it knows of other brokers. A lost
//! notification therefore shows as a gap before the next one, and a crashed broker shows as silence. A broker also
//! receives its own notifications. If those stop arriving, its listening connection is dead, even if it looks alive.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use uuid::Uuid;

/// The interval between heartbeat notifications.
pub const BEAT_EVERY: Duration = Duration::from_secs(1);
/// If nothing arrives from a broker for this long, either it has stopped or this broker's listener is dead.
pub const SILENT_AFTER: Duration = Duration::from_secs(5);

/// How a received notification fits into its sender's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The notification is the next one that was expected.
    Next,
    /// Earlier notifications are missing, and must be read from the database.
    Early,
    /// The notification was already processed, or is this broker's own.
    Known,
}

#[derive(Debug)]
struct PeerState {
    /// All of the peer's notifications up to this sequence number have been processed.
    number: u64,
    at: Instant,
    /// Whether the peer has stopped cleanly, and all of its notifications have arrived.
    has_stopped: bool,
}

/// Tracks the notifications received from each other broker. A broker is dropped after [`SILENT_AFTER`] of silence.
#[derive(Debug)]
pub struct Presence {
    me: Uuid,
    peers: HashMap<Uuid, PeerState>,
    /// The time of the oldest notification that this broker has sent and not yet received back.
    unechoed_since: Option<Instant>,
    echoed: Option<Instant>,
    cannot_listen: bool,
}

impl Presence {
    /// Creates the state for the broker `me`, which is not listening yet.
    pub fn new(me: Uuid) -> Presence {
        Presence { me, peers: HashMap::new(), unechoed_since: None, echoed: None, cannot_listen: true }
    }

    /// Records that a new listening connection was opened.
    pub fn on_connected(&mut self) {
        self.unechoed_since = None;
    }

    /// Records that the listening connection was lost.
    pub fn on_disconnected(&mut self) {
        self.cannot_listen = true;
    }

    /// Records that this broker sent notifications between `began` and `now`. A broker also receives its own
    /// notifications. If it has received none of its own since `began`, this starts a timeout for receiving one.
    pub fn on_sent(&mut self, began: Instant, now: Instant) {
        if self.echoed.is_none_or(|echoed| echoed < began) {
            self.unechoed_since.get_or_insert(now);
        }
    }

    /// Records a notification that arrived through `NOTIFY`. This broker's own notifications only confirm that the
    /// listener works.
    pub fn on_received(&mut self, from: Uuid, number: u64, now: Instant) -> Arrival {
        if from == self.me {
            self.unechoed_since = None;
            self.echoed = Some(now);
            self.cannot_listen = false;
            return Arrival::Known;
        }
        let peer = self.peers.entry(from).or_insert(PeerState { number: 0, at: now, has_stopped: false });
        peer.at = now;
        if number <= peer.number {
            return Arrival::Known;
        }
        if number > peer.number + 1 {
            return Arrival::Early;
        }
        peer.number = number;
        Arrival::Next
    }

    /// Records a notification that was read from the database. Returns how many of the sender's earlier notifications
    /// were lost, or `None` if this one was already processed.
    pub fn on_read(&mut self, from: Uuid, number: u64, now: Instant) -> Option<u64> {
        let peer = self.peers.entry(from).or_insert(PeerState { number: 0, at: now, has_stopped: false });
        let lost = number.checked_sub(peer.number + 1)?;
        *peer = PeerState { number, at: now, has_stopped: false };
        Some(lost)
    }

    /// Returns the last processed sequence number of each other broker.
    pub fn positions(&self) -> Vec<(Uuid, u64)> {
        self.peers.iter().map(|(id, peer)| (*id, peer.number)).collect()
    }

    /// Records that the last notification of a broker has arrived, after all earlier ones.
    pub fn on_stopped(&mut self, from: Uuid) {
        self.peers.entry(from).and_modify(|peer| peer.has_stopped = true);
    }

    /// Whether no running broker has a lower id than this one.
    pub fn is_first(&self) -> bool {
        self.peers.iter().all(|(id, peer)| peer.has_stopped || *id > self.me)
    }

    /// Removes the brokers that have been silent for [`SILENT_AFTER`], and returns those that did not stop cleanly.
    pub fn remove_silent(&mut self, now: Instant) -> Vec<Uuid> {
        let silent = self.peers.extract_if(|_, peer| now.saturating_duration_since(peer.at) >= SILENT_AFTER);
        silent.filter(|(_, peer)| !peer.has_stopped).map(|(id, _)| id).collect()
    }

    /// Whether this broker has waited [`SILENT_AFTER`] to receive a notification that it sent itself.
    pub fn is_echo_overdue(&self, now: Instant) -> bool {
        self.unechoed_since.is_some_and(|since| now.saturating_duration_since(since) >= SILENT_AFTER)
    }

    /// Whether the listener is down or not yet confirmed to work, so that notifications may be missed.
    pub fn is_listener_down(&self) -> bool {
        self.cannot_listen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Uuid = Uuid::nil();
    const OTHER: Uuid = Uuid::max();

    #[test]
    fn a_gap_is_filled_from_the_database() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        assert_eq!(hearing.on_received(OTHER, 1, now), Arrival::Next);
        assert_eq!(hearing.on_received(OTHER, 3, now), Arrival::Early);
        assert_eq!(hearing.positions(), [(OTHER, 1)]);
        assert_eq!([2, 3].map(|number| hearing.on_read(OTHER, number, now)), [Some(0), Some(0)]);
        assert_eq!(hearing.on_read(OTHER, 3, now), None, "twice");
        assert_eq!(hearing.on_received(OTHER, 3, now), Arrival::Known, "late");
        assert_eq!(hearing.on_received(OTHER, 4, now), Arrival::Next);
    }

    #[test]
    fn expired_notifications_and_those_before_first_contact_are_lost() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        assert_eq!(hearing.on_received(OTHER, 40, now), Arrival::Early);
        assert_eq!(hearing.on_read(OTHER, 38, now), Some(37));
        assert_eq!(hearing.on_read(OTHER, 39, now), Some(0));
    }

    #[test]
    fn a_silent_peer_is_reported_once() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        hearing.on_received(OTHER, 1, now);
        assert_eq!(hearing.remove_silent(now + BEAT_EVERY * 2).len(), 0);
        assert_eq!(hearing.remove_silent(now + SILENT_AFTER), [OTHER]);
        assert_eq!(hearing.remove_silent(now + SILENT_AFTER * 2).len(), 0);
        assert_eq!(hearing.on_received(OTHER, 2, now + SILENT_AFTER * 3), Arrival::Early, "it was not known any more");
    }

    #[test]
    fn the_next_broker_becomes_the_first_when_that_stops_or_falls_silent() {
        let (now, lower) = (Instant::now(), [1, 2].map(Uuid::from_u128));
        let mut hearing = Presence::new(Uuid::from_u128(3));
        hearing.on_received(OTHER, 1, now);
        assert!(hearing.is_first());
        hearing.on_received(lower[0], 1, now);
        hearing.on_received(lower[1], 1, now + BEAT_EVERY);
        hearing.remove_silent(now + SILENT_AFTER);
        assert!(!hearing.is_first());
        hearing.on_stopped(lower[1]);
        assert!(hearing.is_first());
    }

    #[test]
    fn a_missing_echo_marks_the_listener_as_down() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        hearing.on_connected();
        assert!(hearing.is_listener_down(), "nothing heard yet");
        hearing.on_sent(now, now);
        hearing.on_sent(now, now + SILENT_AFTER);
        assert!(hearing.is_echo_overdue(now + SILENT_AFTER));
        assert_eq!(hearing.on_received(ME, 4, now + SILENT_AFTER), Arrival::Known);
        assert!(!hearing.is_echo_overdue(now + SILENT_AFTER * 9));
        hearing.on_sent(now, now + SILENT_AFTER * 2);
        assert!(!hearing.is_echo_overdue(now + SILENT_AFTER * 9), "its echo came first");
        assert!(!hearing.is_listener_down());
        hearing.on_disconnected();
        assert!(hearing.is_listener_down());
    }
}
