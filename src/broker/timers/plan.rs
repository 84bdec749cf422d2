//! Computes the messages that a batch of due timers produces, and when the repeating ones fire next. This runs before
//! any lock is taken.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use chrono::{DateTime, SecondsFormat, Utc};
use uuid::Uuid;

use super::repeat::Repeat;
use super::{id_due_at, payload_of};
use crate::config::TimersConfig;
use crate::store::timers::{Due, TimerFiring};

/// The time limit for computing the next due times of a batch of timers. A cron expression can take milliseconds.
const PLANNING_MAX: Duration = Duration::from_millis(100);
/// No further timer joins a commit once the payloads total this many bytes.
pub(super) const BATCH_BYTES_MAX: u32 = 8 << 20;

/// The id and the scheduled time of one message of a timer.
pub(super) type Occurrence = (Uuid, DateTime<Utc>);

/// The messages that one due timer will store, and its next due time.
#[derive(Debug)]
pub(super) struct Firing<'a> {
    pub(super) due: &'a Due,
    /// The decompressed payload, or why it cannot be decompressed.
    pub(super) payload: Result<Vec<u8>, String>,
    /// The messages to store, usually one. A repeating timer that fires late may store none, or one per missed time.
    pub(super) messages: Vec<Occurrence>,
    /// The next occurrence of a repeating timer after these messages.
    pub(super) next: Option<Occurrence>,
    /// Why the stored schedule cannot be read. Such a timer is postponed, because firing it would delete it.
    pub(super) schedule_error: Option<String>,
}

impl<'a> Firing<'a> {
    /// Returns the update to the timer's row for the case that all its due messages are stored. A repeating timer is
    /// rescheduled, and any other timer is deleted.
    pub(super) fn taking_all(&self) -> TimerFiring<'a> {
        (self.due, self.next)
    }

    /// Returns the change to the timer's row if only its first due message is handled. Its other messages stay due.
    pub(super) fn taking_first(&self) -> TimerFiring<'a> {
        (self.due, self.messages.get(1).copied().or(self.next))
    }

    /// Returns the transaction id of the message scheduled for `at`. A repeating timer appends the time, so that each
    /// id is unique.
    pub(super) fn txn_at(&self, at: DateTime<Utc>) -> Cow<'a, str> {
        let message = &self.due.1.message;
        match message.repeat {
            None => Cow::Borrowed(&message.txn),
            Some(_) => Cow::Owned(format!("{}@{}", message.txn, at.to_rfc3339_opts(SecondsFormat::AutoSi, true))),
        }
    }
}

/// Computes the messages and the next due time of each timer. It stops when a size or time limit is reached, and the
/// remaining timers stay due.
pub(super) fn plan<'a>(due: &'a [Due], config: &TimersConfig) -> Vec<Firing<'a>> {
    let begun = Instant::now();
    let is_full = |bytes: usize| bytes >= BATCH_BYTES_MAX as usize || begun.elapsed() >= PLANNING_MAX;
    // A repeating timer may store many missed messages. Limit each timer to an equal share of the batch size.
    let messages_max = (config.fire_batch as usize).checked_div(due.len()).unwrap_or(1);
    // Cache the computed next due times, because many timers share a schedule. The current time (`read_at`) is the same
    // for all timers, so it is not part of the key.
    let mut following: HashMap<(&str, DateTime<Utc>), Option<DateTime<Utc>>> = HashMap::new();
    let (mut firings, mut bytes) = (Vec::with_capacity(due.len()), 0);
    for row in due {
        let timer = &row.1;
        let payload = payload_of(&timer.message);
        let payload_bytes = payload.as_ref().map_or(0, Vec::len) + timer.message.header_bytes();
        bytes += payload_bytes;
        let messages = vec![(timer.message.message_id, timer.deliver_at)];
        let mut firing = Firing { due: row, payload, messages, next: None, schedule_error: None };
        if let Some(text) = timer.message.repeat.as_deref()
            && let Some(repeat) = Repeat::parse(text)
        {
            let mut follow = |at: DateTime<Utc>| {
                let next = following.entry((text, at)).or_insert_with(|| repeat.follow(at, timer.read_at));
                next.map(|next| (id_due_at(next), next))
            };
            let fires = |(_, at): &Occurrence| !repeat.skips(*at, timer.read_at);
            firing.messages.retain(fires);
            firing.next = follow(timer.deliver_at);
            while let Some(missed) = firing.next.filter(|(_, at)| *at <= timer.read_at)
                && firing.messages.len() < messages_max
                && !is_full(bytes)
            {
                firing.messages.extend(Some(missed).filter(fires));
                firing.next = follow(missed.1);
                bytes += payload_bytes;
            }
        }
        if firing.next.is_none() {
            firing.schedule_error = timer.message.repeat.as_deref().and_then(Repeat::stored_error);
        }
        firings.push(firing);
        if is_full(bytes) {
            break;
        }
    }
    firings
}
