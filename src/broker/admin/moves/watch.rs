//! Enforces the table `queen.tenant_states` on this broker. The table lists the tenants that are being imported, are
//! paused for a move, or have moved away. The broker refuses their requests, and its background tasks skip their data.
//!
//! A move pauses a tenant's writes, which the code calls a hold. This module tells the move when the broker has no
//! unfinished pushes of that tenant. It also ends pauses that time out, and deletes the data of tenants that moved
//! away.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::gauge;
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::broker::activity::counters::Activity;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::concurrency::long_work;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::notify::peers::Peers;
use crate::broker::spool::Spool;
use crate::broker::timers::alarm::Alarm;
use crate::ids::TenantId;
use crate::metrics as names;
use crate::store::tenant_states::barrier::SpoolRow;
use crate::store::tenant_states::{State, TenantState};
use crate::store::{Store, StoreResult};
use crate::supervisor::{Supervisor, count_pass};

/// The polling interval while a tenant move has paused some tenant's writes.
const HOLD_EVERY: Duration = Duration::from_millis(5);
/// How long the tasks for tenant moves sleep while they have no work, or after a failure.
const IDLE_EVERY: Duration = Duration::from_millis(500);
/// How long a stopping broker waits for the update of the database row that lists its spool.
const SIGN_OFF_MAX: Duration = Duration::from_secs(2);
/// When an import or move finishes and this broker starts serving the tenant, it searches this far back for overdue
/// timers.
const TIMERS_OVERDUE: Duration = Duration::from_secs(30 * 86_400);

/// Tracks the tenants that this broker must not serve, because they are being imported or moved, or have moved away.
#[derive(Clone, Debug)]
pub struct TenantWatch {
    pub(super) store: Store,
    pub(super) peers: Peers,
    spool: Spool,
    limits: Limits,
    activity: Arc<Activity>,
    alarm: Alarm,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    record: SpoolRow,
    /// Serializes reloads of the tenant states, so that an older result cannot overwrite a newer one.
    reading: Mutex<()>,
    /// The states of tenants whose move, import or purge is unfinished, and the time when they were loaded.
    unfinished: parking_lot::Mutex<(Vec<TenantState>, Instant)>,
    has_work: Notify,
    /// Wakes long-polling pops, so that they return when their tenant is paused for a move.
    pop_signal: tokio::sync::watch::Sender<bool>,
}

impl TenantWatch {
    /// Creates the watch for the broker called `name`. Call [`TenantWatch::refresh`] to load `queen.tenant_states`.
    pub fn new(
        store: Store,
        (peers, name): (Peers, String),
        spool: Spool,
        limits: Limits,
        activity: Arc<Activity>,
        alarm: Alarm,
    ) -> TenantWatch {
        let (id, directory) = spool.fences().spool();
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned()).display().to_string();
        let shared = Shared {
            record: SpoolRow { id, broker_id: peers.id(), broker_name: name, directory },
            reading: Mutex::default(),
            unfinished: parking_lot::Mutex::new((Vec::new(), Instant::now())),
            has_work: Notify::new(),
            pop_signal: Default::default(),
        };
        TenantWatch { store, peers, spool, limits, activity, alarm, shared: Arc::new(shared) }
    }

    /// Returns the channel that wakes long-polling pops when all pops are paused or a tenant is being moved. Its value
    /// is `true` while all pops are paused.
    pub fn pop_signal(&self) -> tokio::sync::watch::Sender<bool> {
        self.shared.pop_signal.clone()
    }

    /// Waits until a move or import blocks the tenant, and returns the error to send to its clients.
    pub async fn refusal(&self, tenant: TenantId) -> BrokerError {
        let mut changes = self.shared.pop_signal.subscribe();
        loop {
            if let Err(refusal) = self.spool.fences().check(tenant) {
                return refusal;
            }
            // This cannot fail, because `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    pub(in crate::broker) fn spool_row(&self) -> &SpoolRow {
        &self.shared.record
    }

    /// Whether this broker still holds states of tenants, in memory or on disk.
    pub(in crate::broker) fn has_states(&self) -> bool {
        !self.spool.fences().all().is_empty() || !self.spool.fences().is_saved()
    }

    /// Reloads the tenant states, and updates the set of tenants whose requests this broker refuses.
    pub async fn refresh(&self) -> StoreResult<()> {
        let _alone = with_lock_timeout(self.shared.reading.lock()).await?;
        let record = &self.shared.record;
        let (mut states, is_recorded) = self.store.tenant_states(record).await?;
        if !is_recorded {
            // Register this broker's spool in the database, then read `queen.tenant_states` again. If a tenant move
            // starts concurrently, either the move sees the spool and waits for it, or the second read sees the move.
            self.store.register_spool(record, self.spool.fences().earlier_ids()).await?;
            // The database of any foreign files still lists the spool under an earlier id.
            if self.spool.identity().foreign_messages().is_empty() {
                long_work::run(|| self.spool.fences().forget_earlier_ids());
            }
            states = self.store.tenant_states(record).await?.0;
        }
        let fences = self.spool.fences();
        let (before, now) =
            (fences.all(), states.iter().map(|row| (row.tenant, row.state.fence())).collect::<HashMap<_, _>>());
        let lifted: Vec<Uuid> = before.keys().filter(|tenant| !now.contains_key(tenant)).copied().collect();
        let is_hold_new = states.iter().any(|row| row.state != State::Importing && !before.contains_key(&row.tenant));
        if !lifted.is_empty() {
            self.prepare_for(&lifted).await?;
        }
        fences.set(now);
        if is_hold_new {
            self.shared.pop_signal.send_modify(|_| ());
        }
        let held = states.iter().filter(|row| row.state.is_hold()).map(|row| row.age_seconds);
        gauge!(names::TENANT_HOLD_SECONDS).set(held.fold(0.0, f64::max));
        gauge!(names::TENANTS_IMPORTING).set(states.iter().filter(|row| row.state == State::Importing).count() as f64);
        states.retain(|row| !row.purged);
        let has_work = !states.is_empty() || !fences.is_saved();
        *self.shared.unfinished.lock() = (states, Instant::now());
        if has_work {
            self.shared.has_work.notify_one();
        }
        Ok(())
    }

    /// Refreshes the caches for tenants that are about to be served again, because an import may have changed their
    /// data.
    async fn prepare_for(&self, tenants: &[Uuid]) -> StoreResult<()> {
        self.limits.read().await?;
        for tenant in tenants {
            let queues = self.store.queue_ids_of(TenantId(*tenant)).await?;
            queues.into_iter().for_each(|queue| self.activity.touched(queue));
        }
        self.peers.forget_catalog();
        self.alarm.report_overdue(TIMERS_OVERDUE);
        self.alarm.ring_at(tokio::time::Instant::now());
        Ok(())
    }

    /// Reloads `queen.tenant_states` and asks the other brokers to reload it too. Waits at most `peers_timeout` for
    /// them.
    pub(super) async fn announce(&self, peers_timeout: Duration) {
        let (own, others) = tokio::join!(self.refresh(), self.peers.announce_switch(peers_timeout));
        if let Err(error) = own.and(others) {
            tracing::warn!(%error, "could not announce the new state of a tenant; brokers read it within a second");
        }
    }

    /// Starts the background tasks.
    pub fn work(&self, supervisor: &Supervisor) {
        supervisor.run("tenant_holds", self, |watch, stop| async move { watch.follow_holds(&stop).await });
        supervisor.repeat("tenant_purge", IDLE_EVERY, self, |watch| async move { watch.purge().await });
    }

    async fn follow_holds(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let (mut confirmed, mut pause) = (Vec::new(), IDLE_EVERY);
        while stop.run_until_cancelled(tokio::time::timeout(pause, self.shared.has_work.notified())).await.is_some() {
            let Some(pass) = stop.run_until_cancelled(self.serve_holds(&mut confirmed)).await else { break };
            count_pass("tenant_holds", pass.is_ok());
            pause = pass.unwrap_or_else(|error| {
                tracing::warn!(%error, "could not confirm or end the hold of a tenant; will retry");
                IDLE_EVERY
            });
        }
        Ok(())
    }

    /// Checks each tenant whose writes are paused for a move. If the pause has timed out, this ends it. Otherwise it
    /// tells the move once this broker has no unfinished pushes of the tenant. Returns the delay until the next check.
    async fn serve_holds(&self, confirmed: &mut Vec<Uuid>) -> BrokerResult<Duration> {
        let (states, read_at) = self.shared.unfinished.lock().clone();
        let (fences, mut clear, mut pause) = (self.spool.fences(), Vec::new(), IDLE_EVERY);
        for row in states {
            let (tenant, Some(hold), Some(left)) = (TenantId(row.tenant), row.hold_id, row.seconds_left) else {
                continue;
            };
            pause = HOLD_EVERY;
            if read_at.elapsed().as_secs_f64() >= left {
                if self.store.expire_hold(tenant, hold).await? {
                    tracing::warn!(tenant = %row.tenant, "the hold of a tenant has expired; the tenant works here again");
                }
                self.announce(Duration::ZERO).await;
            } else if confirmed.contains(&hold)
                || !fences.is_pushing(tenant) && !self.spool.backlog().holds_tenant(tenant)
            {
                clear.push(hold);
            }
        }
        if !fences.is_saved() {
            let spool = self.spool.clone();
            let saved = tokio::task::spawn_blocking(move || spool.fences().save()).await.map_err(std::io::Error::from);
            saved.and_then(|saved| saved).map_err(|error| {
                BrokerError::Failed(format!("cannot save the states of tenants in the spool directory: {error}"))
            })?;
        }
        if clear.iter().any(|hold| !confirmed.contains(hold)) {
            self.store.record_spool(&self.shared.record, &clear).await?;
        }
        *confirmed = clear;
        Ok(pause)
    }

    /// Deletes the data of tenants that moved away or whose import was abandoned, spending a bounded time on each.
    async fn purge(&self) -> StoreResult<()> {
        let states = self.shared.unfinished.lock().0.clone();
        let mut result = Ok(());
        for row in states.iter().filter(|row| matches!(row.state, State::Moved | State::Discarded)) {
            let started = Instant::now();
            let steps = async {
                while started.elapsed() < IDLE_EVERY && self.store.purge_tenant(TenantId(row.tenant)).await? {}
                Ok(())
            };
            result = result.and(steps.await);
        }
        result
    }

    /// Deletes the spool's database row if the spool is empty, and otherwise stores how many messages are left. Call this
    /// last at shutdown.
    pub async fn sign_off(&self) {
        if self.spool.is_database_unavailable() {
            return;
        }
        let (id, pending) = (self.shared.record.id, self.spool.backlog().records());
        let update = async {
            match pending {
                0 => self.store.delete_spool_record(id).await.map(drop),
                _ => self.store.set_spool_pending(id, pending).await,
            }
        };
        if !matches!(tokio::time::timeout(SIGN_OFF_MAX, update).await, Ok(Ok(()))) {
            tracing::warn!(
                "could not update the record of this broker's spool; it counts as stranded until the broker returns"
            );
        }
    }
}
