//! Counts the results of one ack request for the per-minute statistics.

use std::collections::BTreeMap;

use super::item::{AckError, Acked};
use super::plan::{Call, ItemGroup};
use super::resolve::Settled;
use super::status::AckStatus;
use crate::broker::activity::consumers::ConsumerWatch;
use crate::broker::activity::counters::Activity;
use crate::broker::activity::totals::Count;
use crate::ids::GroupId;

#[derive(Default)]
struct Counts {
    done: u64,
    failed: u64,
    dead_letters: u64,
    conflated: i64,
}

/// The result counts of one ack request, by consumer group id. A group has a different id in each queue, so one request
/// can involve several ids.
#[derive(Default)]
pub struct Tally {
    groups: BTreeMap<GroupId, Counts>,
    done: u64,
    /// The probes that were rejected as expected, which count neither as done nor as failed.
    pub(super) probes: usize,
}

impl Tally {
    /// Adds the results for one partition and lease. A nack counts as failed even if the broker accepted it.
    pub fn add(&mut self, call: &Call, group: &ItemGroup, settled: &Settled, consumers: &ConsumerWatch) {
        let results = &settled.results;
        let pairs = group.items(call).zip(results);
        let done = pairs.filter(|(item, result)| item.status == AckStatus::Completed && result.outcome.is_ok()).count();
        let dead = results.iter().filter(|result| matches!(result.outcome, Ok(Acked::Done { dlq: true }))).count();
        let mut failed = 0;
        if done < results.len() {
            let counted = group.items(call).zip(results).filter(|(item, result)| !item.expects(result));
            failed = counted.clone().count() - done;
            self.probes += results.len() - done - failed;
            let late = counted.filter(|(_, result)| result.outcome == Err(AckError::InvalidLease)).count();
            if late > 0 && group.lease.id().is_some() {
                consumers.late_acks(group.partition, &call.group_name, late);
            }
        }
        self.done += done as u64;
        if let Some(id) = settled.group {
            let counts = self.groups.entry(id).or_default();
            counts.done += done as u64;
            counts.failed += failed as u64;
            counts.dead_letters += dead as u64;
            counts.conflated += results.iter().filter_map(|result| result.conflated).sum::<i64>();
        }
    }

    /// Adds these counts to the statistics, as one request with `items` items.
    pub fn record(self, activity: &Activity, items: usize) {
        activity.count(Count::AckRequests, 1);
        activity.count(Count::AckSuccess, self.done);
        activity.count(Count::AckFailed, (items as u64).saturating_sub(self.done + self.probes as u64));
        for (group, counts) in self.groups {
            activity.acked(group, counts.done, counts.failed);
            activity.dead_lettered(group, counts.dead_letters);
            activity.conflated(group, counts.conflated);
        }
    }
}
