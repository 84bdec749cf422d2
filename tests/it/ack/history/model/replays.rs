//! The model's rules for replays of dead letters, written from `docs/reference/protocol/dead-letters.md`.

use serde_json::json;

use super::{Lane, Letter, Log, Model};
use crate::ack::history::coverage::Event;
use crate::ack::history::watched::GROUPS;

const ORIGINAL_ID: &str = "queen-original-transaction-id";
const ONLY_GROUP: &str = "queen-only-group";

impl Log {
    /// Whether the message at this offset was replayed for a different group, or is hidden from this one.
    pub(super) fn excludes(&self, group: usize, offset: usize) -> bool {
        self.only_for.get(&offset).is_some_and(|only| *only != group) || self.hidden.contains(&(group, offset))
    }
}

impl Lane {
    /// Moves past a message for another group. Failures and expiries concern later messages, so they still count,
    /// unless retention has deleted the message at the cursor, or the group may have failed a removed message.
    pub(super) fn skip(&mut self, offset: usize) {
        let budget_used =
            if offset > self.next() || self.removed_in_flight.contains(&offset) { 0 } else { self.budget_used };
        self.count_expiry(offset);
        self.finish_to(offset + 1);
        (self.budget_used, self.delivered) = (budget_used, 0..0);
    }
}

impl Model {
    /// Removes a dead letter of a (partition, group), and appends its message to the partition `to` under a new id.
    pub fn replay(&mut self, of: (usize, usize), nth: usize, to: usize, new_id: String, is_for_one: bool) {
        let Letter { offset: failed, id, headers, .. } = self.letters.get_mut(&of).unwrap().remove(nth);
        self.letters.retain(|_, letters| !letters.is_empty());
        let mut headers = headers.and_then(|headers| headers.as_object().cloned()).unwrap_or_default();
        if headers.keys().any(|name| !name.starts_with("queen-")) {
            self.seen.note(Event::HeadersReplayed);
        }
        if headers.contains_key(ORIGINAL_ID) {
            self.seen.note(Event::ReplayedAgain);
        }
        headers.entry(ORIGINAL_ID).or_insert(json!(id));
        headers.remove(ONLY_GROUP);
        if is_for_one {
            headers.insert(ONLY_GROUP.to_owned(), json!(GROUPS[of.1]));
            let offset = self.count(to);
            self.logs[to].only_for.insert(offset, of.1);
        }
        if to == of.0 {
            let (offset, log) = (self.count(to), &mut self.logs[to]);
            log.originals.insert(offset, log.originals.get(&failed).copied().unwrap_or(failed));
        }
        self.seen.note(if is_for_one { Event::ReplayedForOne } else { Event::ReplayedForAll });
        self.push_with(to, new_id, Some(headers.into()));
    }

    /// Whether the partition has ever stored a message that this group must skip.
    pub fn has_skips(&self, partition: usize, group: usize) -> bool {
        let log = &self.logs[partition];
        log.only_for.values().any(|only| *only != group) || log.hidden.iter().any(|(of, _)| *of == group)
    }

    /// Hides the replays from a deleted group that it would receive together with their originals.
    pub fn hide_replays(&mut self, group: usize) {
        for log in &mut self.logs {
            let mut repeated = log.originals.clone();
            repeated.retain(|copy, first| {
                *first >= log.stored_from && !log.excludes(group, *copy) && !log.excludes(group, *first)
            });
            log.hidden.extend(repeated.into_keys().map(|copy| (group, copy)));
        }
    }

    /// Whether a broker may create this cursor, or move it past a message for another group, without any request.
    pub fn is_unsettled(&self, partition: usize, group: usize) -> bool {
        let log = &self.logs[partition];
        match self.lanes.get(&(partition, group)) {
            None => self.has_skips(partition, group),
            Some(lane) if lane.lease.is_some_and(|lease| lease.live) => false,
            Some(lane) => log.excludes(group, lane.next().max(log.stored_from)),
        }
    }

    /// How many offsets of a partition lie after the group's cursor.
    pub fn lag(&self, partition: usize, group: usize) -> usize {
        self.count(partition) - self.lanes.get(&(partition, group)).map_or(0, |lane| lane.next())
    }
}
