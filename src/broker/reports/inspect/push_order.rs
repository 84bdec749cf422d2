//! Sorts messages of several partitions into the order in which they were pushed.
//!
//! Commit times are not enough: the messages of one request share a time, or are committed by different push workers in
//! any order. Their ids increase, though, and differ only in the low 32 bits ([`crate::ids::message_ids`]). Ids alone are
//! not enough either, because a timer or a spooled message is stored long after it got its id.

use std::collections::HashMap;
use std::hash::Hash;

use chrono::{DateTime, Utc};
use uuid::Uuid;

/// The facts about a message that decide its place in the order.
#[derive(Debug)]
pub struct Stored<P> {
    pub partition: P,
    pub offset: i64,
    pub at: DateTime<Utc>,
    /// `None` if the message has been deleted.
    pub id: Option<Uuid>,
}

/// Returns the messages oldest first. Those of one partition are always in the order of their offsets.
pub fn sorted<T, P: Eq + Hash>(messages: Vec<T>, describe: impl Fn(&T) -> Stored<P>) -> Vec<T> {
    let request = |stored: &Stored<P>| stored.id.map(|id| id.as_u128() >> 32);
    let mut messages: Vec<_> = messages.into_iter().map(|message| (describe(&message), message)).collect();
    messages.sort_by_key(|(stored, _)| (stored.at, stored.offset));
    let (mut first_commits, mut latest_keys, mut keyed) = (HashMap::new(), HashMap::new(), Vec::new());
    for (stored, message) in messages {
        let at = request(&stored).map_or(stored.at, |request| *first_commits.entry(request).or_insert(stored.at));
        let key = latest_keys.entry(stored.partition).or_insert((at, stored.id));
        *key = (at, stored.id).max(*key);
        keyed.push((*key, message));
    }
    keyed.sort_by_key(|(key, _)| *key);
    keyed.into_iter().map(|(_, message)| message).collect()
}
