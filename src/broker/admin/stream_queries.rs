//! Deletes stream queries.

use super::groups::GroupAdmin;
use crate::broker::error::BrokerResult;
use crate::broker::streams::Streams;
use crate::ids::TenantId;
use crate::store::Store;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct StreamQueryAdmin {
    pub(in crate::broker) store: Store,
    pub(in crate::broker) groups: GroupAdmin,
    pub(in crate::broker) streams: Streams,
}

impl StreamQueryAdmin {
    /// Deletes a stream query, and its consumer group, which would otherwise hold back retention. Returns whether the
    /// query existed.
    pub async fn delete(&self, tenant: TenantId, name: &str) -> BrokerResult<bool> {
        let Some((queue, group)) = self.store.delete_query(tenant, name).await? else { return Ok(false) };
        if let Some(group) = group {
            self.groups.delete(tenant, &group, Some(&queue), true).await?;
        }
        self.streams.begin_removal().await;
        Ok(true)
    }
}
