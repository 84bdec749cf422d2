//! Deletes expired keys, and updates the gauges for overdue keys and timers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use parking_lot::Mutex;

use crate::broker::error::BrokerResult;
use crate::config::StateConfig;
use crate::metrics as names;
use crate::store::Store;
use crate::store::kv::Overdue;
use crate::store::old_versions::Lookback;

/// Overdue keys and timers are counted only up to this number.
const COUNTED_MAX: i64 = 2000;
/// Each round of deleting expired keys stops after this time, so that the gauges stay current.
const PASS_MAX: Duration = Duration::from_secs(5);

/// The background task that deletes expired keys.
#[derive(Clone, Debug)]
pub struct Expiry {
    store: Store,
    /// The number of expired keys to delete per statement, or `None` if this broker does not delete them.
    batch: Option<u32>,
    /// The interval between two rounds of deleting expired keys.
    pub pause: Duration,
    /// How far into the past the queries for expired keys (index 0) and overdue timers (index 1) search. The limit
    /// avoids scanning dead rows.
    lookbacks: Arc<Mutex<[Lookback; 2]>>,
}

impl Expiry {
    pub fn new(store: Store, config: &StateConfig) -> Expiry {
        let batch = config.timers.sweeper.then_some(config.keys.expire_batch);
        Expiry { store, batch, pause: Duration::from_millis(config.keys.expire_every_ms), lookbacks: Arc::default() }
    }

    /// Updates the gauges, and deletes expired keys for a bounded time.
    pub async fn pass(&self) -> BrokerResult<()> {
        let has_work = self.store.has_work(self.pause, |survey| survey.has_expired_keys || survey.has_timers).await;
        let (begun, has_old_versions) = (Instant::now(), self.store.has_old_versions());
        let seconds = self.lookbacks.lock().each_mut().map(|lookback| lookback.seconds(has_old_versions, begun));
        let overdue = if has_work { self.store.overdue(COUNTED_MAX, seconds).await? } else { Overdue::default() };
        for (lookback, oldest) in self.lookbacks.lock().iter_mut().zip([overdue.keys_seconds, overdue.timers_seconds]) {
            lookback.found(begun, oldest);
        }
        gauge!(names::KV_EXPIRED).set(overdue.keys as f64);
        gauge!(names::KV_EXPIRY_LAG).set(overdue.keys_seconds);
        gauge!(names::TIMERS_DUE).set(overdue.timers as f64);
        gauge!(names::TIMERS_LATE).set(overdue.timers_seconds);
        let Some(batch) = self.batch.filter(|_| overdue.keys > 0) else { return Ok(()) };
        loop {
            let deleted = self.store.purge_keys(batch.into(), seconds[0]).await?;
            counter!(names::KV_PRUNED).increment(deleted);
            if deleted < u64::from(batch) || begun.elapsed() > PASS_MAX {
                return Ok(());
            }
        }
    }
}
