//! The list of problems that the console, `regent doctor`, `regent group`, the log and the metrics show.
//!
//! The list is a table, so all brokers show the same one (`docs/internals/decisions/administration.md`). In each interval, one broker runs the
//! checks that read the database, and every broker adds what only it can know. A request for the list runs the checks
//! early, and first counts the small queues again. Backlogs are judged by the stored results of their census.

mod cell;
mod groups;
mod held_jobs;
mod kind;
mod missing_keys;
mod moves;
mod queues;
mod refused_tokens;
mod report;
mod stranded;
pub mod unknown_statuses;
pub mod vacuum;

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use chrono::Utc;

use crate::broker::activity::watched_queues::QueueProblems;
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::concurrency::result_cache::ResultCache;
use crate::broker::error::BrokerResult;
use crate::broker::limits::Limits;
use crate::broker::messages::encryption::Encryption;
use crate::broker::notify::peers::Peers;
use crate::broker::reports::statistics::snapshots::Statistics;
use crate::broker::spool::Spool;
use crate::store::Store;
pub use crate::store::inspect::groups::TEST_GROUP;
use crate::store::problems::Source;
use crate::store::problems::checks::Backlog;
pub use crate::store::problems::{Problem, ProblemFilter};
use crate::supervisor::Supervisor;
pub use cell::{database_unavailable, older_brokers};
pub use kind::{DEFAULT_GROUP_LABEL, Kind, group_argument, group_name};
use refused_tokens::RefusedTokens;
use report::Report;
use unknown_statuses::UnknownStatuses;
use vacuum::VacuumWatch;

#[derive(Debug)]
pub struct Problems {
    store: Store,
    statistics: Statistics,
    maintenance: Maintenance,
    limits: Limits,
    spool: Spool,
    peers: Peers,
    encryption: Encryption,
    vacuum: VacuumWatch,
    unknown_statuses: UnknownStatuses,
    refused_tokens: RefusedTokens,
    /// Limits the share of time that requests spend on checks.
    requested: ResultCache<(), ()>,
    passes: tokio::sync::Mutex<Passes>,
    by_queue: ArcSwap<QueueProblems>,
    /// The gauge of held jobs, as Prometheus text.
    held_jobs: ArcSwap<String>,
    /// Set while the database is unavailable, which is the one problem that cannot be stored.
    outage: parking_lot::Mutex<Option<Problem>>,
}

#[derive(Debug, Default)]
struct Passes {
    /// When the last successful pass for a request began.
    requested_at: Option<Instant>,
    /// Whether the list may have problems that this broker added about itself.
    has_own: bool,
    report: Report,
}

impl Problems {
    pub(in crate::broker) fn new(
        store: &Store,
        statistics: &Statistics,
        maintenance: &Maintenance,
        limits: &Limits,
        spool: &Spool,
        peers: &Peers,
        encryption: &Encryption,
    ) -> Arc<Problems> {
        Arc::new(Problems {
            store: store.clone(),
            statistics: statistics.clone(),
            maintenance: maintenance.clone(),
            limits: limits.clone(),
            spool: spool.clone(),
            peers: peers.clone(),
            encryption: encryption.clone(),
            vacuum: VacuumWatch::new(store.clone()),
            unknown_statuses: UnknownStatuses::default(),
            refused_tokens: RefusedTokens::default(),
            requested: ResultCache::default(),
            passes: Default::default(),
            by_queue: Default::default(),
            held_jobs: Default::default(),
            outage: Default::default(),
        })
    }

    pub(in crate::broker) fn work(self: &Arc<Self>, supervisor: &Supervisor) {
        self.vacuum.work(supervisor);
        supervisor.repeat("problems", self.statistics.interval(), self, |problems| async move {
            let result = problems.periodic_pass().await;
            problems.note_outage(result.is_err()).await;
            result
        });
    }

    pub fn vacuum(&self) -> &VacuumWatch {
        &self.vacuum
    }

    pub fn unknown_statuses(&self) -> &UnknownStatuses {
        &self.unknown_statuses
    }

    pub fn refused_tokens(&self) -> &RefusedTokens {
        &self.refused_tokens
    }

    pub(in crate::broker) fn by_queue(&self) -> Arc<QueueProblems> {
        self.by_queue.load_full()
    }

    pub(in crate::broker) fn held_jobs(&self) -> Arc<String> {
        self.held_jobs.load_full()
    }

    /// Reads the worst `per_kind` problems of each kind, critical ones first.
    pub async fn list(&self, filter: ProblemFilter<'_>, per_kind: i64) -> BrokerResult<Vec<Problem>> {
        let stored = self.store.problems(filter, per_kind).await?;
        let sees_cell = matches!(filter, ProblemFilter::All | ProblemFilter::TenantAndCell(_));
        Ok(self.outage().filter(|_| sees_cell).into_iter().chain(stored).collect())
    }

    /// Runs the checks unless they ran recently. Returns false if their results did not arrive within `wait_max`.
    pub async fn freshen(self: &Arc<Self>, wait_max: Duration) -> bool {
        let problems = self.clone();
        let check = async move {
            problems.check_now().await;
            Ok(())
        };
        !matches!(self.requested.get_or_wait(&(), wait_max, check).await, Ok(None))
    }

    /// Makes the next request run the checks, so that an operator sees the effect of a change.
    pub fn invalidate(&self) {
        self.requested.invalidate();
    }

    /// Runs the checks. After a failure the stored list remains, so it can also be shown from a read-only database.
    pub(in crate::broker) async fn check_now(&self) {
        let result = self.requested_pass().await;
        if let Err(error) = &result {
            tracing::debug!(%error, "could not update the list of problems");
        }
        self.note_outage(result.is_err()).await;
    }

    pub(in crate::broker) fn outage(&self) -> Option<Problem> {
        self.outage.lock().clone()
    }

    async fn requested_pass(&self) -> BrokerResult<()> {
        let asked = Instant::now();
        let mut passes = with_lock_timeout(self.passes.lock()).await?;
        if passes.requested_at.is_some_and(|began| began >= asked) {
            return Ok(());
        }
        let began = Instant::now();
        self.vacuum.query_blockers().await?;
        self.statistics.recount_small_backlogs().await?;
        self.check_database().await?;
        self.check_broker(&mut passes).await?;
        self.report(&mut passes.report).await?;
        passes.requested_at = Some(began);
        Ok(())
    }

    async fn periodic_pass(&self) -> BrokerResult<()> {
        // Accept 90% of the interval as elapsed. Otherwise a slightly early call would skip a whole interval.
        let interval_ms = self.statistics.interval().mul_f64(0.9).as_millis() as i64;
        let is_due = self.store.begin_job_run("problems", interval_ms).await?.is_some();
        let mut passes = with_lock_timeout(self.passes.lock()).await?;
        // A check that keeps failing must not hide the results of the others.
        let shared = if is_due { self.check_database().await } else { Ok(()) };
        let own = self.check_broker(&mut passes).await;
        self.report(&mut passes.report).await?;
        shared.and(own)
    }

    async fn report(&self, report: &mut Report) -> BrokerResult<()> {
        self.by_queue.store(report.update(&self.store).await?.into());
        self.held_jobs.store(self.render_held_jobs(report.of_kind(Kind::HeldJob)).await?.into());
        Ok(())
    }

    async fn check_database(&self) -> BrokerResult<()> {
        self.check_cell().await?;
        self.check_backlogs().await
    }

    async fn check_backlogs(&self) -> BrokerResult<()> {
        let backlogs = self.store.take_backlogs().await?;
        if backlogs.is_empty() {
            return Ok(());
        }
        let of_queue = |queue: &Backlog| Some((Source::Backlog(queue.id), queues::of_backlog(queue)?));
        let mut problems: Vec<(Source, Problem)> = backlogs.iter().filter_map(of_queue).collect();
        // Messages are meant to wait in a dead-letter queue, so its groups are not checked.
        let read: Vec<_> = backlogs.iter().filter(|queue| queue.redriven_at.is_none()).map(|queue| queue.id).collect();
        let groups = self.store.group_totals(&read, &[]).await?;
        for (group, found) in groups.iter().zip(self.of_groups(&groups, self.maintenance.is_on(Mode::Pop)).await?) {
            problems.extend(found.into_iter().map(|problem| (Source::Backlog(group.queue_id), problem)));
        }
        let sources: Vec<Source> = backlogs.iter().map(|queue| Source::Backlog(queue.id)).collect();
        Ok(self.store.save_problems(&sources, &problems).await?)
    }

    /// Runs the checks that read no cursors, and whose result is the same on every broker.
    async fn check_cell(&self) -> BrokerResult<()> {
        let mut problems = queues::check(&self.store).await?;
        problems.extend(self.store.all_tenant_states().await?.iter().filter_map(moves::problem));
        problems.extend(cell::database_errors(self.store.recent_database_errors().await?));
        problems.extend(self.stranded_spools().await?);
        problems.extend(cell::modes(&self.maintenance));
        self.replace(Source::Cell, problems).await?;
        self.store.purge_problems().await?;
        Ok(())
    }

    /// Runs the checks that depend on this broker's memory, disk or connections.
    async fn check_broker(&self, passes: &mut Passes) -> BrokerResult<()> {
        let (name, spool) = (self.peers.name(), self.spool.stats());
        let mut problems = cell::spool(spool, name);
        problems.extend(self.foreign_spools());
        problems.extend(cell::slow_database(&self.store, name).await?);
        problems.extend(self.limits.disk().space().and_then(cell::disk));
        problems.extend(self.limits.full_tenants().into_iter().map(cell::full_tenant));
        problems.extend(self.vacuum.problems());
        problems.extend(self.unknown_statuses.problems());
        problems.extend(self.refused_tokens.problems(name));
        problems.extend(missing_keys::problems(&self.encryption, name));
        let has_own = !problems.is_empty();
        passes.has_own |= has_own;
        if passes.has_own {
            self.replace(Source::Broker(self.peers.id()), problems).await?;
            self.store.set_spool_pending(self.spool.fences().spool().0, spool.pending).await?;
            passes.has_own = has_own;
        }
        if passes.report.has(Kind::SpoolStranded) {
            self.release_drained_spools().await?;
        }
        Ok(())
    }

    async fn replace(&self, source: Source, problems: Vec<Problem>) -> BrokerResult<()> {
        let problems: Vec<_> = problems.into_iter().map(|problem| (source, problem)).collect();
        Ok(self.store.save_problems(&[source], &problems).await?)
    }

    /// A pass can fail for many reasons, so a second query decides whether the database is unavailable.
    async fn note_outage(&self, has_failed: bool) {
        let cause = if has_failed { self.store.unavailable_because().await } else { None };
        report::set_gauge(Kind::DatabaseUnavailable.into_str(), true, cause.is_some().into());
        let mut outage = self.outage.lock();
        let since = outage.as_ref().and_then(|problem| problem.since).or_else(|| Some(Utc::now()));
        let current = cause.map(|cause| Problem { since, of_kind: 1, ..database_unavailable(&cause) });
        match (outage.as_ref(), current.as_ref()) {
            (None, Some(problem)) => report::log_start(problem, "began"),
            (Some(problem), None) => report::log_end(problem),
            _ => {}
        }
        *outage = current;
    }
}

/// How many problems a result of [`Problems::list`] leaves out.
pub fn omitted(problems: &[Problem]) -> usize {
    let totals: std::collections::HashMap<&str, i64> =
        problems.iter().map(|one| (one.kind.as_str(), one.of_kind)).collect();
    (totals.values().sum::<i64>() as usize).saturating_sub(problems.len())
}
