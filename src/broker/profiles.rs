//! Reads and changes the profiles that protocol adapters store with queues. A profile is cached as part of its queue.

use chrono::{DateTime, Utc};

use super::Broker;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::error::BrokerResult;
use crate::ids::{QueueName, TenantId};
pub use crate::store::admin::profiles::{ProfileChange, ProfileFilter};
pub use crate::store::catalog::profile::QueueProfile;
pub use crate::store::catalog::queues::QueueRow;

impl Broker {
    /// Looks up a queue without creating it. This needs no statement if the queue is cached.
    pub async fn queue_named(&self, name: QueueName<&str>) -> BrokerResult<Option<Queue>> {
        self.queues.find(name).await
    }

    pub async fn names_with_profile(&self, tenant: TenantId, filter: ProfileFilter<'_>) -> BrokerResult<Vec<String>> {
        Ok(self.store.names_with_profile(tenant, filter).await?)
    }

    /// Changes a queue as `Store::change_profile` describes, and waits until the other brokers know of the change.
    pub async fn change_profile<E: Send + 'static>(
        &self,
        name: QueueName,
        creates: bool,
        change: impl FnOnce(&mut QueueRow, DateTime<Utc>) -> Result<(), E> + Send + 'static,
    ) -> BrokerResult<ProfileChange<E>> {
        if creates {
            self.require_upgraded_brokers("creating an unordered queue").await?;
        }
        let broker = self.clone();
        run_to_completion(async move {
            let name = name.borrow();
            let limited = broker.limits.of(name.tenant).filter(|_| creates);
            let creation_lock = match &limited {
                Some(limited) => limited.check_queue_limit(&mut vec![name.name]).await?,
                None => None,
            };
            let stored = match broker.store.change_profile(name, creates, change).await {
                Ok(ProfileChange::Stored(id)) => Ok(id),
                Ok(unchanged) => return Ok(unchanged),
                Err(error) => Err(error),
            };
            drop(creation_lock);
            // Invalidate even after an error, because the change may have committed although its response was lost.
            broker.forget_options(name, stored.as_ref().ok().copied());
            let id = stored?;
            broker.peers.wait_until_received().await;
            // Reload the queue now, because the disk spool relies on the cache to know which queues are encrypted.
            if let Err(error) = broker.queues.find(name).await {
                tracing::debug!(%error, queue = name.name, "could not cache the changed queue; the next request will read it");
            }
            Ok(ProfileChange::Stored(id))
        })
        .await
    }
}
