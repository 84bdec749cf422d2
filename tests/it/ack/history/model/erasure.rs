//! The model's rules for erasures, written from `docs/reference/protocol/erasure.md`.

use super::{Headers, Log, Model};

/// A removed message is modelled as a message for this group, which does not exist.
const NO_GROUP: usize = usize::MAX;

impl Log {
    pub(super) fn is_removed(&self, offset: usize) -> bool {
        self.only_for.get(&offset) == Some(&NO_GROUP)
    }
}

impl Model {
    pub fn erase(&mut self, partition: usize) {
        let end = self.count(partition);
        self.purge(partition, end);
        self.retain(partition, end);
        self.letters.retain(|(of, _), _| *of != partition);
        let behind = self.lanes.iter().filter(|((of, _), lane)| *of == partition && lane.next() < end);
        let groups: Vec<usize> = behind.map(|((_, group), _)| *group).collect();
        groups.into_iter().for_each(|group| self.seek(partition, group, end));
    }

    /// The transaction id of a message, counted from the partition's end.
    pub fn id_from_end(&self, partition: usize, nth: usize) -> Option<String> {
        self.logs[partition].ids.iter().rev().cycle().nth(nth).cloned()
    }

    /// Removes the messages with this id, their replayed copies and their dead letters. Returns the number of messages.
    pub fn remove(&mut self, partition: usize, wanted: &str) -> usize {
        let matches = |id: &str, headers: &Headers| {
            id == wanted || headers.as_ref().is_some_and(|headers| headers["queen-original-transaction-id"] == wanted)
        };
        self.letters.retain(|(of, _), letters| {
            letters.retain(|letter| *of != partition || !matches(&letter.id, &letter.headers));
            !letters.is_empty()
        });
        let log = &mut self.logs[partition];
        let stored = (log.stored_from..log.ids.len()).rev();
        let offsets: Vec<usize> =
            stored.filter(|at| !log.is_removed(*at) && matches(&log.ids[*at], &log.headers[*at])).collect();
        for &offset in &offsets {
            for (&(of, group), lane) in &mut self.lanes {
                if of != partition || lane.next() > offset || log.excludes(group, offset) {
                    continue;
                }
                if (lane.next().max(log.stored_from)..offset).all(|at| log.excludes(group, at)) {
                    (lane.budget_used, lane.held) = (0, None);
                }
                if lane.lease.is_some_and(|lease| lease.live && offset < lease.end) {
                    lane.removed_in_flight.push(offset);
                }
            }
            log.only_for.insert(offset, NO_GROUP);
        }
        offsets.len()
    }
}
