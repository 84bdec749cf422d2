//! Keeps a broker from encrypting with another key than the one that the database's data has. No broker with the right key
//! could deliver such a message, and it would block its partition.
//!
//! The first broker that encrypts anything records a check value of its key. The others compare theirs with it when they
//! start, and again when they first encrypt.

use tokio_util::sync::CancellationToken;

use super::encryption::Encryption;
use crate::store::{Store, StoreResult};

#[derive(Clone, Debug)]
pub struct KeyRecord {
    pub store: Store,
    pub encryption: Encryption,
}

impl KeyRecord {
    /// Stops this broker from encrypting if the database has recorded another key.
    pub async fn compare(&self) -> StoreResult<()> {
        if self.encryption.has_key()
            && let Some(recorded) = self.store.key_check().await?
            && !self.encryption.has_same_key(&recorded)
        {
            tracing::error!("the database's data is encrypted with another key, so this broker will encrypt nothing");
            self.encryption.distrust_key();
        }
        Ok(())
    }

    /// Records this broker's key once it has been used, unless the database has a record. Returns when `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> StoreResult<()> {
        if stop.run_until_cancelled(self.encryption.first_use()).await.is_some()
            && let Some(check) = self.encryption.key_check()
        {
            self.store.record_key_check(&check).await?;
            self.compare().await?;
        }
        stop.cancelled().await;
        Ok(())
    }
}
