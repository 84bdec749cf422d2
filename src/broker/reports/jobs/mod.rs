//! Shows an operator the *jobs* of a consumer group: the messages that are running or wait for a retry or for
//! earlier jobs. `broker/job_actions.rs` retries and dead-letters them, `named.rs` finds them by id, and `search.rs` across queues.
//! `lookup.rs` and `replays.rs` tell the state of one message in every group, and `waits.rs` tells why it waits.
//! `unstored.rs` finds a message that has not reached its partition.

pub mod lookup;
pub mod named;
pub mod replays;
pub mod search;
pub mod unstored;
mod waits;

use std::ops::Range;
use std::sync::Arc;

use chrono::{DateTime, Utc};

use crate::broker::ack::outcome::with_frame;
use crate::broker::ack::{AckPipeline, last_errors};
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::broker::messages::headers;
use crate::broker::messages::segment::Frames;
use crate::broker::reports::inspect::Inspection;
use crate::broker::spool::Spool;
use crate::ids::{PartitionId, QueueName, uuid_time_ms};
use crate::store::Store;
pub use crate::store::admin::jobs::{JobRange, JobRow, JobState};
use crate::store::dead_letters::LetterSource;
pub use crate::store::inspect::waits::WaitCause;

/// The memory for one listed job with the longest names and error, and for its part of the response.
const LISTED_BYTES: usize = 16 << 10;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Jobs {
    pub(in crate::broker) store: Store,
    pub(in crate::broker) inspection: Inspection,
    pub(in crate::broker) ack: AckPipeline,
    pub(in crate::broker) encryption: Encryption,
    pub(in crate::broker) memory: Memory,
    pub(in crate::broker) spool: Spool,
    pub(in crate::broker) activity: Arc<Activity>,
}

/// Selects jobs of one consumer group.
#[derive(Clone, Copy, Debug)]
pub struct JobFilter<'a> {
    pub group: &'a str,
    /// Without a state, running, retrying and waiting jobs are selected, or with `offset` any delivered message.
    pub state: Option<JobState>,
    pub partition: Option<&'a str>,
    /// Selects one message of `partition`.
    pub offset: Option<i64>,
}

impl JobFilter<'_> {
    pub fn range(&self, queue: &Queue) -> JobRange {
        let states = match (self.state, self.offset) {
            (Some(state), _) => vec![state],
            (None, None) => vec![JobState::Running, JobState::Retrying, JobState::Waiting],
            (None, Some(_)) => vec![JobState::Running, JobState::Retrying, JobState::Waiting, JobState::Pending],
        };
        let from = (self.partition.unwrap_or_default().to_owned(), self.offset.unwrap_or(0));
        let to = self.partition.map(|_| self.offset.unwrap_or(i64::MAX));
        JobRange { queue: queue.id, group: Some(self.group.to_owned()), states, from, to }
    }

    /// The jobs of `partition` that an id can select: those that an offset could.
    pub fn range_for_id(&self, queue: &Queue) -> JobRange {
        JobRange { to: Some(i64::MAX), ..JobFilter { offset: Some(0), ..*self }.range(queue) }
    }
}

#[derive(Clone, Debug)]
pub struct Job {
    pub row: JobRow,
    pub last_error: Option<String>,
    pub waits_for: Option<WaitCause>,
}

impl Job {
    /// When a running job was delivered. Renewals overwrite the stored times, so this is the time in its lease id.
    pub fn delivered_at(&self) -> Option<DateTime<Utc>> {
        let lease = self.row.lease_id.filter(|_| self.row.state == JobState::Running)?;
        DateTime::from_timestamp_millis(uuid_time_ms(lease)?)
    }

    pub fn lease_expires_at(&self) -> Option<DateTime<Utc>> {
        self.row.due_at.filter(|_| self.row.state == JobState::Running)
    }

    /// When a job that neither runs nor waits for others can be delivered again. It is the current time if the job is due.
    pub fn next_attempt_at(&self) -> Option<DateTime<Utc>> {
        self.row
            .due_at
            .max(Some(Utc::now()))
            .filter(|_| matches!(self.row.state, JobState::Retrying | JobState::Pending))
    }
}

#[derive(Debug)]
pub struct ListedJob {
    pub id: String,
    /// The producer's id, if the job is a replay.
    pub original_id: Option<String>,
    pub job: Job,
}

#[derive(Debug)]
pub struct JobPage {
    pub jobs: Vec<ListedJob>,
    /// The number of jobs on this and all later pages, as far as they were counted.
    pub total: i64,
    /// The partition and offset at which the next page starts.
    pub next: Option<(String, i64)>,
}

/// The segment that was read last, which often holds the next job too.
pub(in crate::broker) struct LastSegment {
    partition: PartitionId,
    offsets: Range<i64>,
    source: LetterSource,
    _held: Held,
}

impl Jobs {
    /// Returns the queue if it exists and has this consumer group.
    pub async fn queue_of(&self, queue: QueueName<&str>, group: &str) -> BrokerResult<Option<Queue>> {
        let Some(queue) = self.inspection.find(queue).await? else { return Ok(None) };
        let group = self.store.find_group(queue.id, group).await?;
        Ok(group.map(|_| queue))
    }

    pub async fn count(&self, range: &JobRange) -> BrokerResult<i64> {
        let _permit = self.inspection.scan_permit().await?;
        Ok(self.store.count_group_jobs(range, None).await?)
    }

    /// Returns the first `limit` jobs of the range, and the memory reservation for a response with them. Without
    /// `total_max`, it reads all later jobs to count them.
    pub async fn list(
        &self,
        queue: &Queue,
        range: &JobRange,
        limit: usize,
        total_max: Option<i64>,
    ) -> BrokerResult<(JobPage, Held)> {
        let _permit = self.inspection.scan_permit().await?;
        let held = self.memory.take(Purpose::Request, limit * LISTED_BYTES).await?;
        let mut rows = self.store.group_jobs(range, limit + 1).await?;
        let next = rows.get(limit).map(|row| (row.partition_name.clone(), row.offset.0));
        let total = if next.is_some() { self.store.count_group_jobs(range, total_max).await? } else { 0 };
        let total = total.max(rows.len() as i64);
        rows.truncate(limit);
        let (mut jobs, mut segment) = (Vec::new(), None);
        for row in rows {
            if let Some(source) = self.segment_of(&row, &mut segment).await? {
                let (id, original_id) = with_frame(source, row.partition, row.offset, |frame| {
                    let original = frame.headers.and_then(headers::original_transaction_id);
                    (frame.transaction_text().into_owned(), original.map(String::from))
                })?;
                jobs.push(ListedJob { id, original_id, job: self.job(queue.qualified_name(), row) });
            }
        }
        drop(segment);
        self.explain(jobs.iter_mut().map(|listed| &mut listed.job).collect()).await?;
        Ok((JobPage { jobs, total, next }, held))
    }

    pub(in crate::broker) fn job(&self, queue: QueueName<&str>, row: JobRow) -> Job {
        let stored = row.last_error();
        let last_error = stored.and_then(|error| last_errors::text_of(&self.encryption, queue, &error));
        let waits_for = (row.state == JobState::Waiting).then_some(WaitCause::EarlierJobs);
        Job { row, last_error, waits_for }
    }

    /// Returns the segment that holds a job's message, or `None` if retention has deleted it.
    pub(in crate::broker) async fn segment_of<'s>(
        &self,
        job: &JobRow,
        last: &'s mut Option<LastSegment>,
    ) -> BrokerResult<Option<&'s LetterSource>> {
        last.take_if(|last| last.partition != job.partition || !last.offsets.contains(&job.offset.0));
        if last.is_none()
            && let Some((source, held)) = self.ack.statements().letter_source(job.partition, job.offset).await??
        {
            // The caller reports a damaged segment when it reads its message.
            let messages =
                Frames::open(&source.frames).map_or(0, |frames| frames.iter().take_while(Result::is_ok).count());
            let offsets = source.base.0..source.base.0 + messages as i64;
            *last = Some(LastSegment { partition: job.partition, offsets, source, _held: held });
        }
        Ok(last.as_ref().map(|last| &last.source))
    }
}
