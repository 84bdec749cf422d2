//! Background maintenance of the tables: adjusts autovacuum during a long transaction, and cleans up after it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::store::old_versions::Horizon;
use crate::store::{Store, StoreResult};
use crate::supervisor::Supervisor;

const INTERVAL: Duration = Duration::from_secs(15);
/// The number of rows of `queen.deleted_names` that one statement deletes.
const FORGET_ROWS_MAX: i64 = 10_000;

#[derive(Clone, Debug)]
pub struct Upkeep {
    store: Store,
    /// Whether this broker may change the schema.
    may_alter: bool,
    horizon: Arc<Mutex<Option<Horizon>>>,
}

impl Upkeep {
    /// `may_alter` says whether this broker may change the database schema (the setting `QUEEN_APPLY_SCHEMA`).
    pub fn new(store: Store, may_alter: bool) -> Upkeep {
        Upkeep { store, may_alter, horizon: Arc::default() }
    }

    pub fn work(&self, supervisor: &Supervisor) {
        supervisor.repeat("old_versions", INTERVAL, self, |upkeep| async move { upkeep.follow_horizon().await });
    }

    async fn follow_horizon(&self) -> StoreResult<()> {
        let earlier = self.horizon.lock().clone();
        let horizon = self.store.read_horizon(earlier.as_ref()).await?;
        *self.horizon.lock() = Some(horizon.clone());
        if self.may_alter {
            self.store.pace_autovacuum(&horizon).await?;
        }
        // A long transaction may begin meanwhile, so the horizon must be read again in time.
        let started = Instant::now();
        while started.elapsed() < INTERVAL {
            if self.store.has_old_versions() || self.store.forget_deleted_names(FORGET_ROWS_MAX).await? == 0 {
                break;
            }
        }
        Ok(())
    }
}
