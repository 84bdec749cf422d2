//! Limits the pool connections that reads of keys and timers may use, so that connections remain available for
//! messages.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::broker::error::BrokerResult;
use crate::config::Config;
use crate::store::{StoreError, StoreResult};

#[derive(Clone, Debug)]
pub struct PoolShare {
    permits: Arc<Semaphore>,
    checkout_timeout: Duration,
}

impl PoolShare {
    /// `pool_size` is the actual size of the main pool, which a connection limit can reduce below the configured one.
    pub fn new(config: &Config, pool_size: u32) -> PoolShare {
        let most = if pool_size < config.postgres.pool_size { (pool_size / 2).max(1) } else { u32::MAX };
        let size = (config.postgres.pool_size / 10).clamp(4, 32).min(most);
        let checkout_timeout = Duration::from_millis(config.postgres.pool_checkout_timeout_ms);
        PoolShare { permits: Arc::new(Semaphore::new(size as usize)), checkout_timeout }
    }

    /// Runs `read` once a permit is available. Waiting too long for a permit fails like a database timeout.
    pub async fn read<T>(&self, read: impl Future<Output = StoreResult<T>>) -> BrokerResult<T> {
        let Ok(Ok(_permit)) = timeout(self.checkout_timeout, self.permits.acquire()).await else {
            return Err(StoreError::no_response("reading keys").into());
        };
        Ok(read.await?)
    }
}
