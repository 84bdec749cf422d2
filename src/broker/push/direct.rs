//! Pushes to one existing queue that fail instead of going to the spool, because the caller needs their offsets.

use super::{JobError, Producer, PushItem, PushPath, PushResult, count_by_queue, group_items, meter, record};
use crate::broker::catalog::queues::Queue;
use crate::broker::catalog::staged_wait::BEHIND_STAGED;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::{TenantId, message_ids};

impl PushPath {
    /// Stores items without transaction ids. Returns `None` if the cached queue is outdated.
    pub(in crate::broker) async fn push_direct(
        &self,
        queue: &Queue,
        items: &[PushItem<'_>],
        producer: Producer<'_>,
    ) -> BrokerResult<Option<Vec<PushResult>>> {
        let (ids, (groups, _)) = (message_ids(items.len()), group_items(items));
        let queues = vec![Some(queue.clone()); groups.len()];
        let outcomes = self.run_groups(items, &ids, &groups, &queues, producer).await;
        let mut results = vec![None; items.len()];
        for (group, outcome) in groups.iter().zip(outcomes) {
            match outcome {
                Ok(_) => record(&mut results, group, &ids, outcome),
                Err(JobError::QueueGone) => return Ok(None),
                Err(JobError::Failed(error)) => return Err(error.into()),
                Err(JobError::BehindStaged(_)) => return Err(BrokerError::overloaded(BEHIND_STAGED, 1)),
                Err(JobError::Unknown { .. }) => return Err(BrokerError::OutcomeUnknown),
                Err(error) => return Err(BrokerError::Failed(error.text().to_string())),
            }
        }
        Ok(results.into_iter().collect())
    }

    /// Adds such a push to the metrics and statistics. It has no `results` if it has failed.
    pub(in crate::broker) fn count_direct(
        &self,
        tenant: TenantId,
        items: &[PushItem<'_>],
        results: Option<&[PushResult]>,
    ) {
        meter().count_request(items);
        meter().count_results(results, items.len());
        count_by_queue(&self.activity, &self.queues, tenant, items, results.unwrap_or_default());
    }
}
