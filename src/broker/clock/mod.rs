//! Watches the database's clock, and repairs the stored times after it has stepped back (`docs/internals/decisions/failures.md`).
//!
//! Every broker reads the clock. The one that saves a reading also runs the repair that is due at that time.

mod steps;
mod timers;

use std::time::{Duration, Instant};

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
/// Deadlines in memory use the monotonic clock. They are read again if the database's clock gains more than this on it.
const GAIN_MAX: TimeDelta = TimeDelta::seconds(5);
/// Keeps the number of writes independent of the number of brokers.
const SAVE_INTERVAL_MIN: TimeDelta = TimeDelta::milliseconds(900);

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
        let (mut was_failing, mut previous) = (false, None);
        loop {
            let result = pinning::scope(None, self.pass(&mut previous)).await;
            count_pass("clock", result.is_ok());
            if !was_failing && let Err(error) = &result {
                tracing::warn!(%error, "failed to check the database's clock or to repair stored times; retrying");
            }
            was_failing = result.is_err();
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn pass(&self, previous: &mut Option<(Instant, Readings)>) -> StoreResult<()> {
        let asked_at = Instant::now();
        let old = self.store.clock_readings(SAVE_INTERVAL_MIN).await?;
        if previous.map_or(0, |(_, read)| read.repairs) != old.repairs {
            self.ready.recheck_deadlines();
            self.destinations.forget_deletions();
        }
        let gained = previous.map_or(TimeDelta::zero(), |(at, read)| old.now - (read.now + at.elapsed()));
        if gained > GAIN_MAX {
            self.ready.recheck_deadlines();
        }
        let mut new = steps::observe(old, gained);
        let repair = steps::take_repair(&mut new);
        let (has_stepped, step_back) = (new.back_to != old.back_to, new.step_back_at(new.now));
        if has_stepped || step_back != old.seen_at.and_then(|at| old.step_back_at(at)) {
            self.store.delete_clock_marks().await?;
        }
        let is_fresh = old.seen_at.is_some_and(|at| (old.now - at).abs() < SAVE_INTERVAL_MIN);
        let is_saved = !is_fresh && self.store.save_clock_readings(&old, &new).await?;
        *previous = Some((asked_at, old));
        if !is_saved {
            return Ok(());
        }
        // Retention deletes by the marks, so they must never come from a clock that is behind.
        if let Some((_, stepped_to)) = step_back.filter(|_| new.is_trusted) {
            self.store.add_clock_mark(stepped_to).await?;
        }
        let Some(repair) = repair else { return Ok(()) };
        if has_stepped {
            let effect = if repair.is_trusted {
                "repairing the stored times"
            } else {
                "waits now last longer, see `regent doctor`"
            };
            tracing::warn!(seconds = repair.step.num_seconds(), "the database's clock was set back; {effect}");
        }
        self.repair(&repair).await
    }

    /// Repairs all tables, even if one of them fails.
    async fn repair(&self, repair: &Repair) -> StoreResult<()> {
        let mut result = Ok(());
        for times in STORED_TIMES {
            result = result.and(self.repair_table(times, repair).await);
        }
        result = result.and(self.store.announce_repair().await);
        if !repair.is_trusted {
            return result;
        }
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
