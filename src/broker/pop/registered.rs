//! Whether a pop is the first one of its consumer group, which decides where the group starts.

use crate::broker::error::BrokerResult;
use crate::broker::pop::{PopPath, PopRequest, Scope};

impl PopPath {
    /// Whether an earlier pop has decided where the group starts. It queries the database, so it is for error paths.
    pub async fn is_registered(&self, request: &PopRequest) -> BrokerResult<bool> {
        let name = match &request.scope {
            Scope::Labels(labels) => return Ok(self.store.is_subscribed_to_label(labels, &request.group).await?),
            Scope::Queue(name) | Scope::Partition(name, _) => name,
        };
        let Some(queue) = self.queues.find(name.borrow()).await? else { return Ok(false) };
        Ok(self.store.find_group(queue.id, &request.group).await?.is_some_and(|group| group.registered))
    }
}
