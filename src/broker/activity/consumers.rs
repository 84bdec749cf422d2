//! Publishes this broker's waiting consumers, recent pops, late acks and the acks under old leases, so that any broker
//! can show the totals of a group.
//!
//! A background task samples the wait lists, and writes only if something has changed. Pops, and successful acks under
//! young leases, do no work for it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::Utc;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::broker::activity::recent_pops::RecentPops;
use crate::broker::error::BrokerResult;
use crate::broker::ready::ReadyIndex;
use crate::ids::{GroupId, LeaseId, NAME_BYTES_MAX, PartitionId, uuid_time_ms};
use crate::store::Store;
use crate::store::statistics::consumers::{ConsumerReport, LateGroup};

pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);
pub const LATE_ACK_REMEDY: &str = "If the handlers take longer than the lease, their messages run more than once: \
    raise leaseSeconds in Regent's workers (lease_seconds in Python), and do not block their renewals. For other \
    consumers, raise the queue's leaseTime (VisibilityTimeout in SQS), pop smaller batches, or extend the lease while working.";
/// How long a late ack is reported.
const WINDOW: Duration = Duration::from_secs(600);
/// A group's late acks are summed, and logged at most once, in each period of this length.
const PERIOD: Duration = Duration::from_secs(60);
/// Late acks for more partitions than this between two reports appear only in the metric.
const PARTITIONS_MAX: usize = 4_096;
/// Acks are published from this age of their lease on. A job's running time can be too high by that much.
const OLD_LEASE_MS: i64 = 10_000;
/// Acks under more old leases than this between two reports are not published.
const LEASES_MAX: usize = 16_384;

/// Returns a test for the leases whose acks [`ConsumerWatch::acked`] publishes. It reads the clock only once.
pub fn old_leases() -> impl Fn(LeaseId) -> bool + Copy {
    let latest_ms = Utc::now().timestamp_millis() - OLD_LEASE_MS;
    move |lease| uuid_time_ms(lease.0).is_some_and(|began_ms| began_ms <= latest_ms)
}

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ConsumerWatch {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The late acks since the last report. An ack names a partition and a group, but no queue.
    new_acks: BTreeMap<(PartitionId, String), i64>,
    /// The old leases that have had an ack since the last report.
    acked_leases: HashSet<Uuid>,
    /// The start and the number of late acks of each recent period.
    periods: HashMap<GroupId, Vec<(Instant, i64)>>,
    /// The database generation to which the group ids belong.
    generation: u64,
    stored: ConsumerReport,
    stored_pop_keys: Vec<i64>,
    /// Whether the database may have something other than `stored` and `stored_pop_keys`.
    is_in_doubt: bool,
}

impl ConsumerWatch {
    /// Counts acks that were rejected because their lease had ended. The caller's tenant must own the partition.
    pub fn late_acks(&self, partition: PartitionId, group: &str, acks: usize) {
        metrics::counter!(crate::metrics::ACK_LATE).increment(acks as u64);
        let mut state = self.state.lock();
        if state.new_acks.len() < PARTITIONS_MAX && group.len() <= NAME_BYTES_MAX && !group.contains('\0') {
            *state.new_acks.entry((partition, group.to_owned())).or_default() += acks as i64;
        }
    }

    /// Notes a committed ack under a lease that may hold more messages.
    pub fn acked(&self, lease: LeaseId) {
        if old_leases()(lease) {
            let mut state = self.state.lock();
            if state.acked_leases.len() < LEASES_MAX {
                state.acked_leases.insert(lease.0);
            }
        }
    }

    pub async fn report(&self, store: &Store, ready: &ReadyIndex, pops: &RecentPops, broker: Uuid) -> BrokerResult<()> {
        self.report_counts(store, ready, pops.sweep(), broker).await?;
        let leases: Vec<Uuid> = self.state.lock().acked_leases.drain().collect();
        if !leases.is_empty() {
            store.record_lease_acks(&leases).await?;
        }
        Ok(())
    }

    async fn report_counts(
        &self,
        store: &Store,
        ready: &ReadyIndex,
        pop_keys: Vec<i64>,
        broker: Uuid,
    ) -> BrokerResult<()> {
        let new_acks = self.state.lock().begin(store.generation().current());
        let late = if new_acks.is_empty() { Vec::new() } else { store.late_groups(&new_acks).await? };
        let mut report = self.state.lock().add(&late, Instant::now());
        for (group, waiting) in ready.waiting_by_group() {
            report.entry(group).or_default().waiting += waiting as i64;
        }
        {
            let mut state = self.state.lock();
            state.is_in_doubt |= state.stored != report || state.stored_pop_keys != pop_keys;
            if !state.is_in_doubt {
                return Ok(());
            }
        }
        store.report_consumers(broker, &report, &pop_keys).await?;
        let mut state = self.state.lock();
        (state.stored, state.stored_pop_keys) = (report, pop_keys);
        state.is_in_doubt = false;
        Ok(())
    }
}

impl State {
    /// Takes the new late acks. After a restart or failover of the database, it also forgets the old group ids.
    fn begin(&mut self, generation: u64) -> BTreeMap<(PartitionId, String), i64> {
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.periods.clear();
            self.is_in_doubt |= !self.stored.is_empty() || !self.stored_pop_keys.is_empty();
        }
        std::mem::take(&mut self.new_acks)
    }

    /// Adds late acks, logs at most one group, and returns the sums within [`WINDOW`].
    fn add(&mut self, late: &[LateGroup], now: Instant) -> ConsumerReport {
        let mut to_log = None;
        for group in late {
            let periods = self.periods.entry(GroupId(group.id)).or_default();
            match periods.last_mut() {
                Some((start, acks)) if now - *start < PERIOD => *acks += group.acks,
                _ => {
                    periods.push((now, group.acks));
                    to_log = to_log.or(Some(group));
                }
            }
        }
        if let Some(late) = to_log {
            let (group, queue) = (late.name.as_str(), late.queue.as_str());
            tracing::warn!(
                group,
                queue,
                acks = late.acks,
                remedy = LATE_ACK_REMEDY,
                "acks arrived after their lease had ended"
            );
        }
        let mut report = ConsumerReport::new();
        self.periods.retain(|group, periods| {
            periods.retain(|(start, _)| now - *start < WINDOW);
            for (_, acks) in periods.iter() {
                report.entry(*group).or_default().late_acks += *acks;
            }
            !periods.is_empty()
        });
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_acks_are_reported_for_ten_minutes() {
        let (mut state, start) = (State::default(), Instant::now());
        let late = [LateGroup { id: 1, name: "g".to_owned(), queue: "q".to_owned(), acks: 2 }];
        let sums = [start, start, start + PERIOD, start + WINDOW].map(|at| state.add(&late, at)[&GroupId(1)].late_acks);
        assert_eq!(sums, [2, 4, 6, 4]);
        assert!(state.add(&[], start + WINDOW * 2).is_empty() && state.periods.is_empty());
    }
}
