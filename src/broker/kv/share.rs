//! The part of the pool that reads of keys and timers may have: however many there are, messages keep their connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::broker::error::BrokerResult;
use crate::config::Config;
use crate::store::{StoreError, StoreResult};

/// Turns at the pool. A cheap clone.
#[derive(Clone, Debug)]
pub struct PoolShare {
    turns: Arc<Semaphore>,
    patience: Duration,
}

impl PoolShare {
    /// As configured.
    pub fn new(config: &Config) -> PoolShare {
        let size = config.state.keys.pool_size.unwrap_or((config.postgres.pool_size / 10).clamp(4, 32));
        let patience = Duration::from_millis(config.postgres.pool_checkout_timeout_ms);
        PoolShare { turns: Arc::new(Semaphore::new(size as usize)), patience }
    }

    /// Reads when it is the caller's turn. Who waits too long fares like one who gets no connection.
    pub async fn read<T>(&self, read: impl Future<Output = StoreResult<T>>) -> BrokerResult<T> {
        let Ok(Ok(_turn)) = timeout(self.patience, self.turns.acquire()).await else {
            return Err(StoreError::no_answer("reading keys").into());
        };
        Ok(read.await?)
    }
}
