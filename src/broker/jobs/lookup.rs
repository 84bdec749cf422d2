//! Finds a message by the names that its producer knows, and tells its state in each consumer group.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

use super::{Job, JobFilter, JobRange, Jobs, WaitCause};
use crate::broker::catalog::queues::Queue;
use crate::broker::error::BrokerResult;
use crate::broker::inspect::messages::{ListedMessage, MessageDetail};
use crate::broker::messages::headers;
use crate::ids::{Offset, QueueName};
use crate::store::admin::job_scans::{DelayedJob, JobSearch};
use crate::store::inspect::messages::GroupFailure;

/// The most groups whose attempts and errors are read for one message.
const GROUPS_MAX: usize = 10_000;
const TIMER_PAGE_ROWS: i64 = 50_000;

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
    /// Finds a timer that will push a message with this transaction id, and returns it with its creation time. This can
    /// read all timers of the queue.
    pub async fn find_delayed(
        &self,
        queue: QueueName<&str>,
        partition: &str,
        id: &str,
    ) -> BrokerResult<Option<(DateTime<Utc>, DelayedJob)>> {
        let [name, partition, id] = [queue.name, partition, id].map(|text| Some(text.to_owned()));
        let mut search = JobSearch {
            tenant: queue.tenant,
            queue: name,
            partition,
            id,
            limit: 1,
            rows_max: TIMER_PAGE_ROWS,
            ..JobSearch::default()
        };
        loop {
            let _permit = self.inspection.scan_permit().await?;
            let mut page = self.store.scan_delayed(&search).await?;
            match (page.found.pop(), page.next) {
                (None, Some(next)) => search.from = next,
                (found, _) => return Ok(found.map(|(copy, timer)| (copy.created_at, timer))),
            }
        }
    }

    /// Returns the id by which clients name a partition.
    pub async fn partition_id(&self, queue: QueueName<&str>, partition: &str) -> BrokerResult<Option<String>> {
        let Some(queue) = self.inspection.find(queue).await? else { return Ok(None) };
        let partition = self.store.find_partition(queue.id, partition).await?;
        Ok(partition.map(|partition| self.store.ids().partition(partition).to_string()))
    }

    /// Finds the newest message with this transaction id.
    pub async fn find(&self, queue: QueueName<&str>, partition: &str, id: &str) -> BrokerResult<Option<MessageDetail>> {
        let Some(partition) = self.partition_id(queue, partition).await? else { return Ok(None) };
        self.inspection.message(queue.tenant, &partition, id, None).await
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
        for failure in self.store.group_failures(message.place.partition, message.offset).await? {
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
