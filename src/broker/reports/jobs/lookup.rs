//! Finds a message by the names that its producer knows, and tells its state in each consumer group.

use std::collections::BTreeMap;
use std::time::Instant;

use super::named::SEARCH_TIMEOUT;
use super::{Job, JobFilter, JobRange, Jobs, WaitCause};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::headers;
use crate::broker::reports::inspect::messages::{ListedMessage, MessageDetail};
use crate::ids::{Offset, QueueName};
use crate::store::inspect::messages::GroupFailure;

/// The most groups whose attempts and errors are read for one message.
const GROUPS_MAX: usize = 10_000;

#[derive(Debug)]
pub enum GroupState {
    NotDelivered(Option<WaitCause>),
    Unfinished(Box<Job>),
    /// The group has moved past the message, and has no dead letter of it.
    Completed,
    DeadLetter(GroupFailure),
}

impl GroupState {
    pub(super) fn is_over(&self) -> bool {
        matches!(self, GroupState::Completed | GroupState::DeadLetter(_))
    }
}

impl Jobs {
    /// Returns the id by which clients name a partition.
    pub async fn partition_id(&self, queue: QueueName<&str>, partition: &str) -> BrokerResult<Option<String>> {
        let Some(queue) = self.inspection.find(queue).await? else { return Ok(None) };
        let partition = self.store.find_partition(queue.id, partition).await?;
        Ok(partition.map(|partition| self.store.ids().partition(partition).to_string()))
    }

    /// Finds the newest message with this transaction id. If the partition is too long for that, it still finds a
    /// message that a group has received and not finished.
    pub async fn find(&self, queue: QueueName<&str>, partition: &str, id: &str) -> BrokerResult<Option<MessageDetail>> {
        let Some(public_id) = self.partition_id(queue, partition).await? else { return Ok(None) };
        match self.inspection.message(queue.tenant, &public_id, id, None).await {
            Err(error @ BrokerError::SearchIncomplete(_)) => {
                let offset = self.offset_in_any_group(queue, partition, id).await?.ok_or(error)?;
                self.inspection.message(queue.tenant, &public_id, id, Some(offset)).await
            }
            found => found,
        }
    }

    /// Returns the highest offset at which some group has a job with this transaction id.
    async fn offset_in_any_group(
        &self,
        queue: QueueName<&str>,
        partition: &str,
        id: &str,
    ) -> BrokerResult<Option<Offset>> {
        let Some(queue) = self.inspection.find(queue).await? else { return Ok(None) };
        let Some(partition_id) = self.store.find_partition(queue.id, partition).await? else { return Ok(None) };
        let (deadline, mut newest) = (Instant::now() + SEARCH_TIMEOUT, None);
        for cursor in self.store.partition_cursors(&[partition_id], Some(&[])).await? {
            let filter = JobFilter { group: &cursor.group, state: None, partition: Some(partition), offset: None };
            let named = self.named_until(filter.range_for_id(&queue), id, deadline).await?;
            newest = newest.max(named.found.iter().filter(|job| !job.is_replay).map(|job| job.offset).max());
            if Instant::now() > deadline {
                break;
            }
        }
        Ok(newest)
    }

    /// Returns the message's job in each group that has received and not finished it.
    pub async fn of_message(&self, queue: &Queue, message: &ListedMessage) -> BrokerResult<Vec<Job>> {
        let (partition, offset) = (Some(message.place.partition_name.as_str()), Some(message.offset.0));
        let range = JobRange { group: None, ..JobFilter { group: "", state: None, partition, offset }.range(queue) };
        let rows = self.store.group_jobs(&range, GROUPS_MAX).await?;
        let mut jobs: Vec<Job> = rows.into_iter().map(|row| self.job(queue.qualified_name(), row)).collect();
        self.explain(jobs.iter_mut().collect()).await?;
        Ok(jobs)
    }

    /// Returns the state of the message in each group for which it is meant.
    pub(super) async fn states(
        &self,
        queue: &Queue,
        message: &ListedMessage,
    ) -> BrokerResult<BTreeMap<String, GroupState>> {
        let only = message.frame.as_ref().and_then(|frame| frame.headers.as_deref()).and_then(headers::only_group);
        let mut states = BTreeMap::new();
        // A timer that could not fire has a dead letter, but was never in the log.
        if message.offset == Offset::NONE {
            return Ok(states);
        }
        let mut waits = self.waits_of(queue, message).await?;
        for cursor in message.cursors.iter() {
            if only.as_deref().is_none_or(|only| only == cursor.group) {
                let is_past = cursor.has_finished(message.offset);
                states.insert(
                    cursor.group.clone(),
                    if is_past { GroupState::Completed } else { GroupState::NotDelivered(waits.remove(&cursor.group)) },
                );
            }
        }
        for failure in self.store.group_failures(&self.encryption, message.place.partition, message.offset).await? {
            // After a seek, the group receives the message again despite its dead letter.
            if !matches!(states.get(&failure.group_name), Some(GroupState::NotDelivered(_))) {
                states.insert(failure.group_name.clone(), GroupState::DeadLetter(failure));
            }
        }
        for job in self.of_message(queue, message).await? {
            states.insert(job.row.group_name.clone(), GroupState::Unfinished(Box::new(job)));
        }
        Ok(states)
    }
}
