//! Reads and changes profiles, which hold the SQS attributes of a queue. A profile is cached as part of its queue.

use crate::broker::admin::queues::QueueAdmin;
use crate::broker::catalog::options::ConfigureRequest;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::concurrency::detached::run_to_completion;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::limits::Limits;
use crate::broker::notify::peers::Peers;
use crate::ids::{QueueName, TenantId};
use crate::store::Store;
pub use crate::store::admin::profiles::{ChangeContext, ProfileChange, ProfileFilter};
pub use crate::store::catalog::profile::QueueProfile;
use crate::store::catalog::queues::QueueOptions;
pub use crate::store::catalog::queues::QueueRow;

/// Adjusts the options that a native request sets on an SQS queue. The queue keeps the options that hold its
/// attributes, unless the request names them.
pub(in crate::broker) fn keep_attributes(
    request: &ConfigureRequest,
    before: &QueueOptions,
    mut options: QueueOptions,
) -> BrokerResult<QueueOptions> {
    if options.ordered {
        return Err(BrokerError::Conflict("ordered cannot be set to true on an SQS queue".to_owned()));
    }
    if !request.names("retentionEnabled") {
        options.retention_enabled = before.retention_enabled;
    }
    if !request.names("retentionSeconds") {
        options.retention_seconds = before.retention_seconds;
    }
    if !request.names("delayedProcessing") {
        options.delayed_processing = before.delayed_processing;
    }
    Ok(options)
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Profiles {
    pub(super) store: Store,
    pub(super) queues: QueueDirectory,
    pub(super) limits: Limits,
    pub(super) peers: Peers,
    pub(super) queue_admin: QueueAdmin,
    /// Whether this broker has an encryption key.
    pub can_encrypt: bool,
}

impl Profiles {
    /// Looks up a queue without creating it. This needs no statement if the queue is cached.
    pub async fn queue_named(&self, name: QueueName<&str>) -> BrokerResult<Option<Queue>> {
        self.queues.find(name).await
    }

    pub async fn queue_names(&self, tenant: TenantId, filter: ProfileFilter<'_>) -> BrokerResult<Vec<String>> {
        Ok(self.store.names_with_profile(tenant, filter).await?)
    }

    /// Changes a queue as `Store::change_profile` describes, and waits until the other brokers know of the change.
    pub async fn change<E: Send + 'static>(
        &self,
        name: QueueName,
        creates: bool,
        change: impl FnOnce(&mut QueueRow, ChangeContext) -> Result<(), E> + Send + 'static,
    ) -> BrokerResult<ProfileChange<E>> {
        let profiles = self.clone();
        run_to_completion(async move {
            let name = name.borrow();
            let limited = profiles.limits.of(name.tenant).filter(|_| creates);
            let creation_lock = match &limited {
                Some(limited) => limited.check_queue_limit(&mut vec![name.name]).await?,
                None => None,
            };
            let stored = match profiles.store.change_profile(name, creates, change).await {
                Ok(ProfileChange::Stored(id)) => Ok(id),
                Ok(unchanged) => return Ok(unchanged),
                Err(error) => Err(error),
            };
            drop(creation_lock);
            // Invalidate even after an error, because the change may have committed although its response was lost.
            profiles.queue_admin.forget_options(name, stored.as_ref().ok().copied(), false);
            let id = stored?;
            profiles.peers.wait_until_received().await;
            // Reload the queue now, because the disk spool relies on the cache to know which queues are encrypted.
            if let Err(error) = profiles.queues.find(name).await {
                tracing::debug!(%error, queue = name.name, "could not cache the changed queue; the next request will read it");
            }
            Ok(ProfileChange::Stored(id))
        })
        .await
    }
}
