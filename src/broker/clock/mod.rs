//! Watches the database's clock, and repairs the stored times after it has stepped back (`docs/adr/wrong-clock.md`).
//!
//! Every broker reads the clock. The one that saves a reading also runs the repair that is due at that time.

mod steps;
mod timers;

use std::time::Duration;

use chrono::TimeDelta;

use crate::broker::push::destinations::Destinations;
use crate::broker::ready::ReadyIndex;
use crate::pinning;
use crate::store::clock::Repair;
use crate::store::clock::readings::Readings;
use crate::store::clock::repair::{STORED_TIMES, StoredTime};
use crate::store::{Store, StoreResult};
use crate::supervisor::{Supervisor, count_pass};

const INTERVAL: Duration = Duration::from_secs(1);
/// Keeps the number of writes independent of the number of brokers.
const SAVE_INTERVAL_MIN: TimeDelta = TimeDelta::milliseconds(900);
/// The interval between two samples of the stored times.
const SAMPLE_SECONDS: i64 = 5;

#[derive(Clone, Debug)]
pub(super) struct ClockWatch {
    store: Store,
    ready: ReadyIndex,
    destinations: Destinations,
}

impl ClockWatch {
    pub(super) fn start(store: &Store, ready: &ReadyIndex, destinations: &Destinations, supervisor: &Supervisor) {
        let watch = ClockWatch { store: store.clone(), ready: ready.clone(), destinations: destinations.clone() };
        supervisor.run("clock", &watch, |watch, stop| async move {
            stop.run_until_cancelled(watch.run()).await;
            StoreResult::Ok(())
        });
    }

    /// The first reading is immediate, because the clock may have changed while no broker was running.
    async fn run(&self) {
        let (mut was_failing, mut known_repairs) = (false, 0);
        loop {
            let result = pinning::scope(None, self.pass(&mut known_repairs)).await;
            count_pass("clock", result.is_ok());
            if !was_failing && let Err(error) = &result {
                tracing::warn!(%error, "failed to check the database's clock or to repair stored times; retrying");
            }
            was_failing = result.is_err();
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn pass(&self, known_repairs: &mut i64) -> StoreResult<()> {
        let old = self.store.clock_readings().await?;
        if std::mem::replace(known_repairs, old.repairs) != old.repairs {
            self.ready.reconsider_all();
            self.destinations.forget_deletions();
        }
        if old.seen_at.is_some_and(|at| (old.now - at).abs() < SAVE_INTERVAL_MIN) {
            return Ok(());
        }
        let mut new = steps::observe(old);
        let repair = steps::take_repair(&mut new);
        let (has_stepped, is_catching_up) = (new.back_to != old.back_to, steps::is_catching_up(&new, new.now));
        if has_stepped || repair.is_some() && !is_catching_up {
            self.store.delete_clock_marks().await?;
        }
        if !self.store.save_clock_readings(&old, &new).await? {
            return Ok(());
        }
        // Retention deletes by the marks, so they must never come from a clock that is behind.
        if let Some(stepped_to) = new.back_to.filter(|_| is_catching_up && steps::is_correction(&new)) {
            self.store.add_clock_mark(stepped_to).await?;
        }
        let Some(repair) = repair else { return self.sample(&new).await };
        if has_stepped {
            let seconds = repair.step.num_seconds();
            tracing::warn!(seconds, "the database's clock was set back; repairing the stored times");
        }
        self.repair(&repair).await
    }

    /// Looks for wrong times that no reading has revealed: those of a jump between two readings, an import or a move.
    async fn sample(&self, clock: &Readings) -> StoreResult<()> {
        let nth = clock.now.timestamp() / SAMPLE_SECONDS;
        let is_due =
            clock.repair_at.is_none() && clock.seen_at.is_some_and(|at| at.timestamp() / SAMPLE_SECONDS != nth);
        if is_due && self.store.sample_has_future_times(nth.max(0), clock.now).await? {
            tracing::warn!("some rows were written with a clock that was ahead; repairing the stored times");
            self.store.request_repair().await?;
        }
        Ok(())
    }

    /// Repairs all tables, even if one of them fails.
    async fn repair(&self, repair: &Repair) -> StoreResult<()> {
        let mut result = Ok(());
        for times in STORED_TIMES {
            result = result.and(self.repair_table(times, repair).await);
        }
        result = result.and(self.store.announce_repair().await);
        result.and(self.repair_timers(repair).await).and(self.repair_keys(repair).await)
    }

    async fn repair_table(&self, times: &StoredTime, repair: &Repair) -> StoreResult<()> {
        for pages in self.store.pages_of(times.table).await? {
            self.store.repair_times(times, pages, repair).await?;
        }
        Ok(())
    }

    async fn repair_timers(&self, repair: &Repair) -> StoreResult<()> {
        for pages in self.store.pages_of("timers").await? {
            let found = self.store.future_timers(pages).await?;
            let moved: Vec<_> = found.into_iter().filter_map(|timer| timers::corrected(timer, repair)).collect();
            if !moved.is_empty() {
                self.store.move_timers(&moved).await?;
            }
        }
        Ok(())
    }

    async fn repair_keys(&self, repair: &Repair) -> StoreResult<()> {
        for pages in self.store.pages_of("kv").await? {
            self.store.repair_keys(pages, repair).await?;
        }
        Ok(())
    }
}
