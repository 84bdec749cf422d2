//! Monitors what prevents vacuum from removing dead rows.
//!
//! PostgreSQL reports no start time for some blockers: replication slots, standbys, and transactions that the broker's
//! role may not inspect. The age of such a blocker counts from when this broker first saw it with its current
//! transaction id.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;

use super::kind::Kind;
use crate::broker::error::BrokerResult;
use crate::metrics::{ALL, VACUUM_BLOCKED_SECONDS, VACUUM_BLOCKERS};
use crate::store::Store;
use crate::store::inspect::vacuum::Blocker;
use crate::store::problems::Problem;
use crate::supervisor::Supervisor;

const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Anything that holds back vacuum is reported once it reaches either of these ages, in seconds or in transactions.
const SECONDS_MAX: f64 = 60.0;
const TRANSACTIONS_MAX: i64 = 50_000;
/// A transaction in another database, or an active logical replication slot, is reported once it has held back vacuum
/// for this many seconds.
const INDIRECT_SECONDS_MAX: f64 = 300.0;

impl Blocker {
    /// Whether this has held back vacuum for long enough to need attention.
    fn is_problem(&self) -> bool {
        if self.is_indirect {
            self.seconds >= INDIRECT_SECONDS_MAX
        } else {
            self.seconds >= SECONDS_MAX || self.transactions >= TRANSACTIONS_MAX
        }
    }

    /// Formats the blocker's age in time and in transactions.
    fn age(&self) -> String {
        let bound = if self.since.is_some() { "" } else { "at least " };
        let time = match self.seconds as u64 {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7_200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3_600),
        };
        format!("{bound}{time}, {} transactions", self.transactions)
    }

    fn fix(&self) -> String {
        format!("{} {}", self.instruction, self.statement)
    }
}

#[derive(Clone, Debug)]
pub struct VacuumWatch {
    store: Store,
    latest: Arc<Mutex<Observed>>,
}

#[derive(Debug, Default)]
struct Observed {
    blockers: Vec<Blocker>,
    /// When this broker first saw each vacuum blocker whose start time is unknown. The key is the blocker's name and
    /// the transaction id that it holds back.
    first_seen: HashMap<(String, String), Instant>,
}

impl Observed {
    fn update(&mut self, mut blockers: Vec<Blocker>, now: Instant) {
        let earlier = std::mem::take(&mut self.first_seen);
        for blocker in blockers.iter_mut().filter(|blocker| blocker.since.is_none()) {
            let key = (blocker.holder.clone(), blocker.horizon.clone());
            let first_seen = earlier.get(&key).copied().unwrap_or(now);
            blocker.seconds = now.saturating_duration_since(first_seen).as_secs_f64();
            self.first_seen.insert(key, first_seen);
        }
        self.blockers = blockers;
    }
}

impl VacuumWatch {
    pub(super) fn new(store: Store) -> VacuumWatch {
        VacuumWatch { store, latest: Arc::default() }
    }

    /// Starts a background task that periodically queries for whatever holds back vacuum.
    pub(super) fn work(&self, supervisor: &Supervisor) {
        supervisor.repeat("vacuum_blockers", POLL_INTERVAL, self, |watch| async move { watch.query_blockers().await });
    }

    pub(super) async fn query_blockers(&self) -> BrokerResult<()> {
        let blockers = self.store.vacuum_blockers().await?;
        self.latest.lock().update(blockers, Instant::now());
        Ok(())
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let problem = |one: &Blocker| {
            let found = format!("Vacuum is held back by {}; age: {}", one.holder, one.age());
            let remedy = format!("PostgreSQL cannot remove dead rows, so tables grow. {}", one.instruction);
            let problem = Kind::VacuumBlocked.of_cell(&one.holder, "Vacuum is held back").explained(found, remedy);
            Problem {
                since: one.since,
                command: one.statement.clone(),
                ..problem.sized(one.transactions, "transactions old")
            }
        };
        self.latest.lock().blockers.iter().filter(|one| one.is_problem()).map(problem).collect()
    }

    /// Names the oldest blocker, for a report in which none is a problem.
    pub fn summary(&self) -> String {
        let latest = self.latest.lock();
        match latest.blockers.iter().filter(|one| one.seconds >= 1.0).max_by(|a, b| a.seconds.total_cmp(&b.seconds)) {
            Some(one) => format!("held back only briefly, by {}; age: {}. {}", one.holder, one.age(), one.fix()),
            None => "not held back".to_owned(),
        }
    }

    /// Renders the last known vacuum blockers as Prometheus text, with one series for each kind of blocker.
    pub fn exposition(&self) -> String {
        let recorder = PrometheusBuilder::new().build_recorder();
        let latest = self.latest.lock();
        metrics::with_local_recorder(&recorder, || {
            if let Some(metric) = ALL.iter().find(|metric| metric.name == VACUUM_BLOCKED_SECONDS) {
                metrics::describe_gauge!(metric.name, metric.help);
            }
            for kind in VACUUM_BLOCKERS {
                let problems = latest.blockers.iter().filter(|one| one.kind == *kind && one.is_problem());
                let oldest = problems.max_by(|a, b| a.seconds.total_cmp(&b.seconds));
                let (holder, fix) = oldest.map(|one| (one.holder.clone(), one.fix())).unwrap_or_default();
                // Escape backslashes here: the Prometheus exporter leaves sequences such as `\"` and `\\` unchanged.
                let [holder, fix] = [holder, fix].map(|text| text.replace('\\', r"\\"));
                metrics::gauge!(VACUUM_BLOCKED_SECONDS, "kind" => *kind, "holder" => holder, "fix" => fix)
                    .set(oldest.map_or(0.0, |one| one.seconds));
            }
        });
        recorder.handle().render()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocker_without_a_start_time_ages_until_its_horizon_moves() {
        let slot = |horizon: &str| Blocker { horizon: horizon.to_owned(), transactions: 7, ..Blocker::default() };
        let (mut observed, start) = (Observed::default(), Instant::now());
        let mut after = |seconds, horizon| {
            observed.update(vec![slot(horizon)], start + Duration::from_secs(seconds));
            (observed.blockers[0].is_problem(), observed.blockers[0].age())
        };
        assert_eq!(after(0, "700"), (false, "at least 0 s, 7 transactions".to_owned()));
        assert_eq!(after(180, "700"), (true, "at least 3 min, 7 transactions".to_owned()));
        assert_eq!(after(195, "705"), (false, "at least 0 s, 7 transactions".to_owned()));
    }
}
