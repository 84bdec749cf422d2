//! Maintenance modes: switches that every broker of a database obeys.
//!
//! The flags of this process rule; a table carries them to other brokers and over a restart. Whoever turns a switch is
//! answered when every live broker has read it: his next request may meet any of them. Besides, each broker reads twice
//! a second. A switch that could not be written is written as soon as it can be, unless it was turned elsewhere since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::broker::admin::moves::watch::TenantWatch;
use crate::broker::error::BrokerResult;
use crate::broker::notify::peers::Peers;
use crate::broker::spool::Spool;
use crate::ids::TenantId;
use crate::store::{Store, StoreResult};

/// Pause between two looks at what other brokers were told.
const EVERY: Duration = Duration::from_millis(500);
/// How long a switch waits for the other brokers: by then, those that did not hear of it have looked by themselves.
const OTHERS_PATIENCE: Duration = Duration::from_millis(1_000);

/// One of the modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Pushes go to the disk spool, and the spool waits.
    Push,
    /// Pops answer that there is nothing.
    Pop,
    /// Keys can neither be read nor written.
    Keys,
    /// Timers can be cancelled only.
    TimersSet,
    /// Timers that are due wait.
    TimersFire,
}

/// How the table calls them, and what it says of one that is on: some are kept as what they stop.
const MODES: [(Mode, &str, bool); 5] = [
    (Mode::Push, "maintenance_mode", true),
    (Mode::Pop, "pop_maintenance_mode", true),
    (Mode::Keys, "kv_enabled", false),
    (Mode::TimersSet, "timers_schedule_enabled", false),
    (Mode::TimersFire, "timers_fire_enabled", false),
];

/// The modes of this broker. A cheap clone.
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
    pop: Pause,
    keys: AtomicBool,
    timers_set: AtomicBool,
    timers_fire: Arc<AtomicBool>,
    unwritten: Mutex<Unwritten>,
}

/// A switch that a hundred thousand parked pops wait for.
#[derive(Debug, Default)]
struct Pause {
    on: AtomicBool,
    changes: watch::Sender<bool>,
}

impl Pause {
    fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// Wakes whoever waits if this is news: it is set as it was twice a second.
    fn set(&self, on: bool) {
        self.on.store(on, Ordering::Relaxed);
        self.changes.send_if_modified(|was| std::mem::replace(was, on) != on);
    }

    async fn comes_on(&self) {
        // The sender lives as long as this.
        let _ = self.changes.subscribe().wait_for(|on| *on).await;
    }
}

/// What was set here, and whether the table knows.
#[derive(Debug, Default)]
struct Unwritten {
    changes: u64,
    /// With when that was.
    values: [Option<(bool, Instant)>; MODES.len()],
    /// Reads of the table that have begun.
    reads: u64,
    /// The latest begun of the reads that were applied.
    applied: u64,
}

impl Maintenance {
    /// With all modes off until the table is read. `timers_fire` is what holds due timers back.
    pub fn new(
        store: Store,
        spool: Spool,
        peers: Peers,
        tenants: TenantWatch,
        timers_fire: Arc<AtomicBool>,
    ) -> Maintenance {
        let (keys, timers_set) = (AtomicBool::new(false), AtomicBool::new(false));
        let (pop, unwritten) = (Pause { on: AtomicBool::new(false), changes: tenants.pop_signal() }, Mutex::default());
        let inner = Inner { store, spool, peers, tenants, pop, keys, timers_set, timers_fire, unwritten };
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
        self.inner.pop.comes_on().await;
    }

    /// Waits until pops are paused, or the tenant is fenced.
    pub async fn pops_refused(&self, tenant: TenantId) {
        let is_refused = |is_paused: &bool| *is_paused || self.inner.spool.fences().check(tenant).is_err();
        // The sender lives as long as this.
        let _ = self.inner.pop.changes.subscribe().wait_for(is_refused).await;
    }

    /// The states of tenants that are being moved. They are read together with the modes.
    pub fn tenants(&self) -> &TenantWatch {
        &self.inner.tenants
    }

    /// Switches a mode here at once, and for everybody as soon as the table can be written. Returns when the other live
    /// brokers obey, or have had time to.
    pub async fn switch(&self, mode: Mode, on: bool) {
        self.switch_all(&[(mode, on)]).await;
    }

    /// The same for several at once. Whether the table knows.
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
        match self.inner.peers.switch_turned(OTHERS_PATIENCE).await {
            Ok(true) => {}
            Ok(false) => tracing::warn!(?modes, "not every broker has confirmed the maintenance mode change"),
            Err(error) => {
                tracing::warn!(%error, "could not list the other brokers; they will read the maintenance mode later")
            }
        }
        true
    }

    /// Reads what is on record, unless something was switched here meanwhile.
    pub async fn refresh(&self) -> StoreResult<()> {
        self.write(true).await?;
        let (before, begun, pending) = {
            let mut unwritten = self.inner.unwritten.lock();
            unwritten.reads += 1;
            (unwritten.changes, unwritten.reads, unwritten.values)
        };
        let values = self.inner.store.switches(&MODES.map(|(_, key, _)| key)).await?;
        let mut unwritten = self.inner.unwritten.lock();
        // A read that was overtaken by a later one may hold what was true before.
        if unwritten.changes == before && unwritten.applied < begun {
            unwritten.applied = begun;
            for ((mode, _, when_on), value) in MODES.iter().zip(values) {
                // The table may not have had a switch yet that was still being written when the read began.
                if pending[*mode as usize].is_none() {
                    self.apply(*mode, value == Some(*when_on));
                }
            }
        }
        Ok(())
    }

    /// Follows the table until `stop`, and tells those who ask that it has.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let rounds = self.inner.peers.switch_rounds();
        while stop.run_until_cancelled(tokio::time::timeout(EVERY, rounds.asked())).await.is_some() {
            let questions = rounds.take_questions();
            let read = match self.refresh().await {
                Ok(()) => self.inner.tenants.refresh().await,
                failed => failed,
            };
            crate::supervisor::count_pass("maintenance", read.is_ok());
            match read {
                Ok(()) => questions.into_iter().for_each(|(asker, round)| self.inner.peers.switches_read(asker, round)),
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
    fn what_is_no_news_wakes_nobody() {
        let pause = Pause::default();
        let waiting = pause.changes.subscribe();
        pause.set(false);
        assert!(!waiting.has_changed().unwrap_or(true));
        pause.set(true);
        assert!(waiting.has_changed().unwrap_or(false) && pause.is_on());
    }
}
