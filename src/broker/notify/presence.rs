//! Who was heard on the notification channel, by number: what did not arrive shows, and is read where it was kept.
//!
//! Every broker numbers what it says and says something every second while it knows of others, so a word that was lost
//! leaves a gap in front of the next one, and a broker that ended before it could speak falls silent. A broker hears itself
//! too: one that does not is deaf, however alive its connection looks.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use uuid::Uuid;

/// Pause between two signs of life.
pub const BEAT_EVERY: Duration = Duration::from_secs(1);
/// Whoever was not heard for this long has ended, or this broker is deaf.
pub const SILENT_AFTER: Duration = Duration::from_secs(5);

/// What a word is to who hears it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The next one of its sender.
    Next,
    /// Words before it have not come: they are to be read.
    Early,
    /// It tells nothing new.
    Known,
}

#[derive(Debug)]
struct Voice {
    /// Up to this one every word was heard or read.
    number: u64,
    at: Instant,
}

/// What one broker has heard. Bounded by the brokers that spoke within [`SILENT_AFTER`].
#[derive(Debug)]
pub struct Presence {
    me: Uuid,
    voices: HashMap<Uuid, Voice>,
    /// Since when something that was said here has not come back.
    unechoed_since: Option<Instant>,
    echoed: Option<Instant>,
    cannot_listen: bool,
}

impl Presence {
    /// Of the broker `me`, before it listens.
    pub fn new(me: Uuid) -> Presence {
        Presence { me, voices: HashMap::new(), unechoed_since: None, echoed: None, cannot_listen: true }
    }

    /// It listens from now on.
    pub fn listens(&mut self) {
        self.unechoed_since = None;
    }

    /// It cannot listen.
    pub fn lost(&mut self) {
        self.cannot_listen = true;
    }

    /// It has said something, from `began` until `now`. The echo may have come sooner than the answer to its statement.
    pub fn said(&mut self, began: Instant, now: Instant) {
        if self.echoed.is_none_or(|echoed| echoed < began) {
            self.unechoed_since.get_or_insert(now);
        }
    }

    /// It heard word `number` of a broker. Its own tell it nothing new.
    pub fn heard(&mut self, from: Uuid, number: u64, now: Instant) -> Heard {
        if from == self.me {
            self.unechoed_since = None;
            self.echoed = Some(now);
            self.cannot_listen = false;
            return Heard::Known;
        }
        let voice = self.voices.entry(from).or_insert(Voice { number: 0, at: now });
        voice.at = now;
        if number <= voice.number {
            return Heard::Known;
        }
        if number > voice.number + 1 {
            return Heard::Early;
        }
        voice.number = number;
        Heard::Next
    }

    /// It read word `number` of a broker, in order. Answers how many before it are lost; `None` if it was known.
    pub fn read(&mut self, from: Uuid, number: u64, now: Instant) -> Option<u64> {
        let voice = self.voices.entry(from).or_insert(Voice { number: 0, at: now });
        let lost = number.checked_sub(voice.number + 1)?;
        *voice = Voice { number, at: now };
        Some(lost)
    }

    /// Up to which word each of the others was heard.
    pub fn positions(&self) -> Vec<(Uuid, u64)> {
        self.voices.iter().map(|(id, voice)| (*id, voice.number)).collect()
    }

    /// The others that have fallen silent: each is answered once, and not known any more.
    pub fn fallen_silent(&mut self, now: Instant) -> usize {
        let before = self.voices.len();
        self.voices.retain(|_, voice| now.saturating_duration_since(voice.at) < SILENT_AFTER);
        before - self.voices.len()
    }

    /// Whether what it said does not come back.
    pub fn is_unechoed(&self, now: Instant) -> bool {
        self.unechoed_since.is_some_and(|since| now.saturating_duration_since(since) >= SILENT_AFTER)
    }

    /// Whether nothing that others say can be relied on to arrive.
    pub fn is_deaf(&self) -> bool {
        self.cannot_listen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Uuid = Uuid::nil();
    const OTHER: Uuid = Uuid::max();

    #[test]
    fn a_word_that_did_not_come_is_read_and_those_behind_it_count_then() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        assert_eq!(hearing.heard(OTHER, 1, now), Heard::Next);
        assert_eq!(hearing.heard(OTHER, 3, now), Heard::Early);
        assert_eq!(hearing.positions(), [(OTHER, 1)]);
        assert_eq!([2, 3].map(|number| hearing.read(OTHER, number, now)), [Some(0), Some(0)]);
        assert_eq!(hearing.read(OTHER, 3, now), None, "twice");
        assert_eq!(hearing.heard(OTHER, 3, now), Heard::Known, "late");
        assert_eq!(hearing.heard(OTHER, 4, now), Heard::Next);
    }

    #[test]
    fn what_is_not_kept_any_more_is_lost_and_so_is_all_before_the_first_meeting() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        assert_eq!(hearing.heard(OTHER, 40, now), Heard::Early);
        assert_eq!(hearing.read(OTHER, 38, now), Some(37));
        assert_eq!(hearing.read(OTHER, 39, now), Some(0));
    }

    #[test]
    fn silence_is_told_once() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        hearing.heard(OTHER, 1, now);
        assert_eq!(hearing.fallen_silent(now + BEAT_EVERY * 2), 0);
        assert_eq!(hearing.fallen_silent(now + SILENT_AFTER), 1);
        assert_eq!(hearing.fallen_silent(now + SILENT_AFTER * 2), 0);
        assert_eq!(hearing.heard(OTHER, 2, now + SILENT_AFTER * 3), Heard::Early, "it was not known any more");
    }

    #[test]
    fn what_does_not_come_back_makes_deaf() {
        let now = Instant::now();
        let mut hearing = Presence::new(ME);
        hearing.listens();
        assert!(hearing.is_deaf(), "nothing heard yet");
        hearing.said(now, now);
        hearing.said(now, now + SILENT_AFTER);
        assert!(hearing.is_unechoed(now + SILENT_AFTER));
        assert_eq!(hearing.heard(ME, 4, now + SILENT_AFTER), Heard::Known);
        assert!(!hearing.is_unechoed(now + SILENT_AFTER * 9));
        hearing.said(now, now + SILENT_AFTER * 2);
        assert!(!hearing.is_unechoed(now + SILENT_AFTER * 9), "its echo came first");
        assert!(!hearing.is_deaf());
        hearing.lost();
        assert!(hearing.is_deaf());
    }
}
