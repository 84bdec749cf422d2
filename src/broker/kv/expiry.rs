//! Deletes the rows of expired keys, and shows what is overdue of keys and timers. It costs one look at two indexes while nothing is.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use parking_lot::Mutex;

use crate::broker::error::BrokerResult;
use crate::config::StateConfig;
use crate::metrics as names;
use crate::store::Store;
use crate::store::old_versions::Lookback;

/// Where counting what is overdue stops.
const COUNTED_MAX: i64 = 2000;
/// After so long a pass ends, so that the figures stay fresh.
const PASS_MAX: Duration = Duration::from_secs(5);

/// The background task. A cheap clone.
#[derive(Clone, Debug)]
pub struct Expiry {
    store: Store,
    /// Rows of one statement; `None`: deleting is left to other brokers.
    batch: Option<u32>,
    /// Between two passes.
    pub pause: Duration,
    /// For keys and for timers.
    lookbacks: Arc<Mutex<[Lookback; 2]>>,
}

impl Expiry {
    /// As configured.
    pub fn new(store: Store, config: &StateConfig) -> Expiry {
        let batch = config.timers.sweeper.then_some(config.keys.expire_batch);
        Expiry { store, batch, pause: Duration::from_millis(config.keys.expire_every_ms), lookbacks: Arc::default() }
    }

    /// One pass.
    pub async fn pass(&self) -> BrokerResult<()> {
        let (begun, has_old_versions) = (Instant::now(), self.store.has_old_versions());
        let seconds = self.lookbacks.lock().each_mut().map(|lookback| lookback.seconds(has_old_versions, begun));
        let overdue = self.store.overdue(COUNTED_MAX, seconds).await?;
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
