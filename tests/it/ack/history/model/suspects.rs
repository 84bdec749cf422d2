//! The model's rules for deliveries without an ack, written from `docs/reference/protocol/retries.md`.

use super::{Lane, Model};
use crate::ack::history::retries::Retries;

/// Whether a group must not hold leases on two messages at the same time, given their deliveries without an ack.
pub(super) fn exclude_each_other(retries: Retries, one: usize, other: usize) -> bool {
    retries.isolates(one.min(other)) && retries.is_last_chance(one.max(other))
}

impl Lane {
    /// Removes the expired lease, if there is one, and counts it for its messages from `first` on.
    pub(super) fn count_expiry(&mut self, first: usize) {
        if let Some(expired) = self.lease.take() {
            (first..expired.end).for_each(|offset| *self.unanswered.entry(offset).or_default() += 1);
        }
    }
}

impl Model {
    /// The lowest correct `deliveryAttempt` of a cursor's lease. Nacks can make it higher.
    pub fn least_attempt(&self, partition: usize, group: usize) -> i64 {
        self.lanes[&(partition, group)]
            .lease
            .map_or(1, |lease| (lease.unanswered as i64 + 1).max(1 + i64::from(lease.is_repeat)))
    }

    /// The highest count of deliveries without an ack among the group's live leases.
    pub(super) fn most_unanswered_in_flight(&self, group: usize) -> usize {
        let leases = self.lanes.iter().filter(|((_, of), _)| *of == group).filter_map(|(_, lane)| lane.lease);
        leases.filter(|lease| lease.live).map(|lease| lease.unanswered).max().unwrap_or(0)
    }
}
