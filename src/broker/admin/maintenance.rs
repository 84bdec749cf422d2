//! Maintenance modes, which apply to all brokers of a database.
//!
//! Requests check flags in this process. A table shares the flags with other brokers and preserves them across
//! restarts. A request that changes a mode returns only after every live broker has read the change, because the
//! client's next request may reach any broker. Each broker also polls the table twice a second. If saving a change
//! fails, it is retried, unless another broker has changed the mode since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use chrono::Utc;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::broker::admin::moves::watch::TenantWatch;
use crate::broker::error::BrokerResult;
use crate::broker::messages::cache::SegmentCache;
use crate::broker::notify::peers::Peers;
use crate::broker::spool::Spool;
use crate::ids::TenantId;
use crate::store::{Store, StoreResult};

/// The polling interval for mode changes made on other brokers.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a mode change waits for the other brokers. By then, a broker that missed the notification has polled the
/// table.
const PEERS_TIMEOUT: Duration = Duration::from_millis(1_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Pushes are written to the disk spool, and the spool is not drained.
    Push,
    /// Pops return no messages.
    Pop,
    /// Keys can neither be read nor written.
    Keys,
    /// Timers can be cancelled but not scheduled.
    TimersSet,
    /// Due timers do not fire.
    TimersFire,
}

/// For each maintenance mode: its key in the database, and the stored value that turns it on. For example, `kv_enabled
/// = false` turns on `Mode::Keys`.
const MODES: [(Mode, &str, bool); 5] = [
    (Mode::Push, "maintenance_mode", true),
    (Mode::Pop, "pop_maintenance_mode", true),
    (Mode::Keys, "kv_enabled", false),
    (Mode::TimersSet, "timers_schedule_enabled", false),
    (Mode::TimersFire, "timers_fire_enabled", false),
];

#[derive(Clone, Debug)]
pub struct Maintenance {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    spool: Spool,
    peers: Peers,
    tenants: TenantWatch,
    segments: SegmentCache,
    pop: Pause,
    keys: AtomicBool,
    timers_set: AtomicBool,
    timers_fire: Arc<AtomicBool>,
    unwritten: Mutex<Unwritten>,
}

/// The pop maintenance flag. A very large number of long-polling pops may be watching it.
#[derive(Debug, Default)]
struct Pause {
    on: AtomicBool,
    changes: watch::Sender<bool>,
}

impl Pause {
    fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// Sets the flag. Waiters are woken only on a change, because a background task calls this twice a second.
    fn set(&self, on: bool) {
        self.on.store(on, Ordering::Relaxed);
        self.changes.send_if_modified(|was| std::mem::replace(was, on) != on);
    }

    async fn wait_until_on(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.changes.subscribe().wait_for(|on| *on).await;
    }
}

/// Tracks maintenance modes that were changed on this broker but are not saved in the database yet.
#[derive(Debug, Default)]
struct Unwritten {
    changes: u64,
    /// The unsaved value of each mode, with the time when it was set.
    values: [Option<(bool, Instant)>; MODES.len()],
    /// How many times this broker has started to read the modes from the database. It numbers those reads.
    reads: u64,
    /// The number of the latest database read whose result was applied. Results of earlier reads are ignored.
    applied: u64,
}

impl Maintenance {
    /// All modes start off, until they are loaded from the database. `timers_fire` is the flag that pauses timers.
    pub fn new(
        store: Store,
        spool: Spool,
        peers: Peers,
        tenants: TenantWatch,
        segments: SegmentCache,
        timers_fire: Arc<AtomicBool>,
    ) -> Maintenance {
        let (keys, timers_set) = (AtomicBool::new(false), AtomicBool::new(false));
        let (pop, unwritten) = (Pause { on: AtomicBool::new(false), changes: tenants.pop_signal() }, Mutex::default());
        let inner = Inner { store, spool, peers, tenants, segments, pop, keys, timers_set, timers_fire, unwritten };
        Maintenance { inner: Arc::new(inner) }
    }

    /// Whether a mode is on in this process.
    pub fn is_on(&self, mode: Mode) -> bool {
        match mode {
            Mode::Push => self.inner.spool.maintenance(),
            Mode::Pop => self.inner.pop.is_on(),
            Mode::Keys => self.inner.keys.load(Ordering::Relaxed),
            Mode::TimersSet => self.inner.timers_set.load(Ordering::Relaxed),
            Mode::TimersFire => self.inner.timers_fire.load(Ordering::Relaxed),
        }
    }

    /// Waits until pops are paused.
    pub async fn pops_paused(&self) {
        self.inner.pop.wait_until_on().await;
    }

    /// Makes the waiting pops check again whether they are refused.
    pub(in crate::broker) fn recheck_pops(&self) {
        self.inner.pop.changes.send_modify(|_| {});
    }

    /// Waits until pops are paused for maintenance, a tenant move or import blocks this tenant's requests, or
    /// `is_cut_off` returns true. Call [`Maintenance::recheck_pops`] when it starts to do so.
    pub(in crate::broker) async fn pops_refused(&self, tenant: TenantId, is_cut_off: impl Fn() -> bool) {
        let is_refused =
            |is_paused: &bool| *is_paused || is_cut_off() || self.inner.spool.fences().check(tenant).is_err();
        // This cannot fail, because `self` owns the sender.
        let _ = self.inner.pop.changes.subscribe().wait_for(is_refused).await;
    }

    /// The states of tenants that are being moved. They are read together with the modes.
    pub fn tenants(&self) -> &TenantWatch {
        &self.inner.tenants
    }

    /// Sets a mode on this broker immediately, and on the others once it is saved. Returns when the other live brokers
    /// have applied the change, or after a timeout.
    pub async fn switch(&self, mode: Mode, on: bool) {
        self.switch_all(&[(mode, on)]).await;
    }

    /// Sets several modes, like [`Maintenance::switch`]. Returns whether the changes were saved to the database.
    pub async fn switch_all(&self, modes: &[(Mode, bool)]) -> bool {
        {
            let mut unwritten = self.inner.unwritten.lock();
            unwritten.changes += 1;
            for (mode, on) in modes.iter().copied() {
                unwritten.values[mode as usize] = Some((on, Instant::now()));
                self.apply(mode, on);
            }
        }
        if let Err(error) = self.write(false).await {
            tracing::warn!(%error, "could not save the maintenance mode; for now it applies only to this broker");
            return false;
        }
        match self.inner.peers.announce_switch(PEERS_TIMEOUT).await {
            Ok(true) => {}
            Ok(false) => tracing::warn!(?modes, "not every broker has confirmed the maintenance mode change"),
            Err(error) => {
                tracing::warn!(%error, "could not list the other brokers; they will read the maintenance mode later")
            }
        }
        true
    }

    /// Saves local mode changes, then loads all modes from the database. The loaded values are discarded if a mode was
    /// changed on this broker in the meantime.
    pub async fn refresh(&self) -> StoreResult<()> {
        self.reload().await.map(drop)
    }

    /// Implements [`Maintenance::refresh`], and returns whether the tenant states must be reloaded too.
    async fn reload(&self) -> StoreResult<bool> {
        self.write(true).await?;
        let (before, begun, pending) = {
            let mut unwritten = self.inner.unwritten.lock();
            unwritten.reads += 1;
            (unwritten.changes, unwritten.reads, unwritten.values)
        };
        let (asked_at, sent) = (Instant::now(), Utc::now());
        let read = self.inner.store.switches(&MODES.map(|(_, key, _)| key), self.inner.tenants.spool_row()).await?;
        self.inner.spool.clock().observe(asked_at, sent, read.clock);
        self.inner.segments.apply_eviction(read.evicted_to, asked_at);
        let mut unwritten = self.inner.unwritten.lock();
        // A read that finishes after a newer read may hold outdated values.
        if unwritten.changes == before && unwritten.applied < begun {
            unwritten.applied = begun;
            for ((mode, _, when_on), value) in MODES.iter().zip(read.enabled) {
                // Keep a local change that was unsaved when the query began, because `value` may predate it.
                if pending[*mode as usize].is_none() {
                    self.apply(*mode, value == Some(*when_on));
                }
            }
        }
        Ok(!read.are_tenants_settled || self.inner.tenants.has_states())
    }

    /// Reloads the maintenance modes and tenant states until `stop` is cancelled. It does so periodically, and whenever
    /// another broker asks. It then confirms the reload to that broker, which is waiting for its change to take effect.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let rounds = self.inner.peers.switch_rounds();
        while stop.run_until_cancelled(tokio::time::timeout(POLL_INTERVAL, rounds.wait_for_request())).await.is_some() {
            let questions = rounds.take_requests();
            let read = match self.reload().await {
                Ok(true) => self.inner.tenants.refresh().await,
                read => read.map(drop),
            };
            crate::supervisor::count_pass("maintenance", read.is_ok());
            match read {
                Ok(()) => {
                    questions.into_iter().for_each(|(asker, round)| self.inner.peers.confirm_switches(asker, round))
                }
                Err(error) => tracing::debug!(%error, "maintenance modes could not be read"),
            }
        }
        Ok(())
    }

    async fn write(&self, is_late: bool) -> StoreResult<()> {
        for (mode, key, when_on) in MODES {
            let Some((on, at)) = self.inner.unwritten.lock().values[mode as usize] else { continue };
            self.inner.store.set_switch(key, on == when_on, at, is_late).await?;
            let mut unwritten = self.inner.unwritten.lock();
            if unwritten.values[mode as usize] == Some((on, at)) {
                unwritten.values[mode as usize] = None;
            }
        }
        Ok(())
    }

    fn apply(&self, mode: Mode, on: bool) {
        if self.is_on(mode) != on {
            tracing::info!(?mode, on, "maintenance mode");
        }
        match mode {
            Mode::Push => self.inner.spool.set_maintenance(on),
            Mode::Pop => self.inner.pop.set(on),
            Mode::Keys => self.inner.keys.store(on, Ordering::Relaxed),
            Mode::TimersSet => self.inner.timers_set.store(on, Ordering::Relaxed),
            Mode::TimersFire => self.inner.timers_fire.store(on, Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_the_same_value_wakes_no_waiter() {
        let pause = Pause::default();
        let waiting = pause.changes.subscribe();
        pause.set(false);
        assert!(!waiting.has_changed().unwrap_or(true));
        pause.set(true);
        assert!(waiting.has_changed().unwrap_or(false) && pause.is_on());
    }
}
