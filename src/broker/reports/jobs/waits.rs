//! Tells why a job that is due, or a message that no consumer has received, still waits.

use std::collections::{BTreeSet, HashMap};

use super::{Job, JobState, Jobs};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::BrokerResult;
use crate::broker::messages::headers;
use crate::broker::reports::inspect::messages::ListedMessage;
use crate::ids::PartitionId;
use crate::store::inspect::waits::WaitCause;

impl Jobs {
    /// Sets the cause of the wait on each job that is due.
    pub(super) async fn explain(&self, mut jobs: Vec<&mut Job>) -> BrokerResult<()> {
        jobs.retain(|job| job.row.is_due && job.row.state != JobState::Running);
        let position = |job: &Job| (job.row.partition, job.row.group_name.clone());
        let positions: BTreeSet<(PartitionId, String)> = jobs.iter().map(|job| position(job)).collect();
        let asked: Vec<_> = positions.iter().map(|(partition, group)| (*partition, group.as_str())).collect();
        let causes = self.store.wait_causes(&asked).await?;
        let causes: HashMap<_, _> = positions.into_iter().zip(causes).collect();
        for job in jobs {
            job.waits_for = causes.get(&position(job)).cloned().flatten();
        }
        Ok(())
    }

    /// Whether a pause holds back the jobs of any of these partitions and groups.
    pub(in crate::broker) async fn is_any_paused(
        &self,
        positions: &BTreeSet<(PartitionId, String)>,
    ) -> BrokerResult<bool> {
        let asked: Vec<_> = positions.iter().map(|(partition, group)| (*partition, group.as_str())).collect();
        let causes = self.store.wait_causes(&asked).await?;
        Ok(causes.iter().any(|cause| matches!(cause, Some(WaitCause::Pause | WaitCause::PartitionPause))))
    }

    /// Returns the cause of the wait for the groups that no pop has brought as far as this message, by their name.
    pub async fn waits_of(&self, queue: &Queue, message: &ListedMessage) -> BrokerResult<HashMap<String, WaitCause>> {
        let stored = message.frame.as_ref().and_then(|frame| frame.headers.as_deref());
        let waits_for_earlier = !queue.options.ordered && stored.is_some_and(headers::waits_for_earlier);
        let (mut causes, mut asked) = (HashMap::new(), Vec::new());
        for cursor in message.cursors.iter().filter(|cursor| cursor.delivered < message.offset) {
            if waits_for_earlier && cursor.committed.next() < message.offset {
                causes.insert(cursor.group.clone(), WaitCause::EarlierJobs);
            } else {
                asked.push((cursor.partition, cursor.group.as_str()));
            }
        }
        for ((_, group), cause) in asked.iter().zip(self.store.wait_causes(&asked).await?) {
            causes.extend(cause.map(|cause| ((*group).to_owned(), cause)));
        }
        Ok(causes)
    }
}
