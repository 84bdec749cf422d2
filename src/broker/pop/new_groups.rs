//! Refuses to create a group that would repeat finished jobs, unless its consumer has chosen a start (`guardStart`).

use super::unfinished::QUEUES_MAX;
use super::{PopPath, PopRequest};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::QUEUE_MODE_GROUP;

impl PopRequest {
    pub(super) fn guards_start(&self) -> bool {
        self.worker.guards_start && self.group != QUEUE_MODE_GROUP
    }
}

impl PopPath {
    /// This queries the database, so call it only if the group or its subscription is not cached.
    pub(super) async fn check_start(&self, request: &PopRequest) -> BrokerResult<()> {
        if self.is_registered(request).await? {
            return Ok(());
        }
        for queues in self.queue_ids(&request.scope).await?.chunks(QUEUES_MAX) {
            if let Some(queue) = self.store.queue_with_finished_jobs(queues, &request.group).await? {
                return Err(BrokerError::Conflict(format!(
                    "the new group {} would repeat the jobs of queue {queue} that workers without a group have \
                     finished. Remove the group, or state its start: 'all' runs every stored job, and 'new' skips \
                     them all, including unfinished ones (on the command line, --from start or --from end)",
                    request.group
                )));
            }
        }
        Ok(())
    }
}
