//! Retries jobs immediately, or makes dead letters of them. Each short transaction changes a few jobs, and leaves out
//! those that a consumer has finished or leased since they were read.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::broker::ack::outcome::{Change, LetterSpace, letter_of};
use crate::broker::ack::{AckPipeline, Release};
use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::memory::{Memory, Purpose};
use crate::broker::error::BrokerResult;
use crate::broker::messages::encryption::Encryption;
use crate::broker::reports::inspect::Inspection;
use crate::broker::reports::jobs::{Job, JobRange, JobRow, JobState, Jobs};
use crate::ids::LeaseId;
use crate::store::admin::jobs::{CHANGES_MAX, JobOutcome};
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::{Store, StoreError};

const PAGE_JOBS: usize = 1_000;
/// A later page would also select the jobs that consumers have started since the request began.
const PAGE_RUNNING_JOBS: usize = 10_000;
const ROW_BYTES: usize = 2 << 10;
/// A transaction takes no further dead letter above this size.
const LETTER_BYTES_MAX: usize = 256 << 10;
/// A request starts no further transaction after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const DISK_FULL: &str = "the database's disk is too full for dead letters; delete messages or free disk space";
const WAITS: &str = "the job waits for earlier jobs of its partition; finish or dead-letter those first";
const DEFAULT_REASON: &str = "Dead-lettered by an operator";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobAction {
    Retry,
    DeadLetter,
}

#[derive(Debug, Default)]
pub struct ActionReport {
    pub changed: i64,
    pub skipped: i64,
    /// Why the last of the skipped jobs was not changed.
    pub skip_reason: Option<&'static str>,
    /// False if the time ran out before all jobs were visited.
    pub is_complete: bool,
    /// Whether a pause keeps any of the retried jobs from running.
    pub is_paused: bool,
}

impl ActionReport {
    fn add(&mut self, outcome: JobOutcome) {
        let reason = match outcome {
            JobOutcome::Done => {
                self.changed += 1;
                return;
            }
            JobOutcome::Gone => "the message was finished or delivered again meanwhile",
            JobOutcome::Locked => "another transaction is acknowledging the message; try again",
            JobOutcome::Behind => {
                "the queue is ordered, and earlier messages of the partition must be acknowledged or dead-lettered first"
            }
        };
        // A skipped job is the real reason why those behind it are skipped.
        self.skip(self.skip_reason.filter(|_| outcome == JobOutcome::Behind).unwrap_or(reason));
    }

    fn skip(&mut self, reason: &'static str) {
        self.skipped += 1;
        self.skip_reason = Some(reason);
    }
}

/// Whether the next pop or receive may give up on a due job instead of delivering it. A pop can bring its own
/// `maxDeliveries`, so any expired lease may be the last. On an ordered queue, the last one may have paused the partition.
fn may_be_exhausted(queue: &Queue, job: &JobRow) -> bool {
    let redriving = queue.profile.0.as_ref().filter(|profile| profile.dead_letter_queue.is_some());
    let may_be_paused = queue.options.ordered && job.attempts > job.failures;
    job.lease_id.is_some() || may_be_paused || redriving.is_some_and(|profile| job.attempts >= profile.receives_max)
}

#[derive(Clone, Debug)]
pub struct JobActions {
    pub(super) store: Store,
    pub(super) jobs: Jobs,
    pub(super) inspection: Inspection,
    pub(super) ack: AckPipeline,
    pub(super) encryption: Encryption,
    pub(super) memory: Memory,
    pub(super) activity: Arc<Activity>,
}

impl JobActions {
    /// Applies the action to each job of the range once. If this is cancelled, waiting pops may not be woken.
    pub async fn apply(&self, queue: &Queue, mut range: JobRange, action: JobAction) -> BrokerResult<ActionReport> {
        let (deadline, mut report) = (Instant::now() + REQUEST_TIMEOUT, ActionReport::default());
        let (limit, takes_batches) = match range.states.as_slice() {
            _ if range.to == Some(range.from.1) => (1, false),
            [JobState::Running] => (PAGE_RUNNING_JOBS, true),
            _ => (PAGE_JOBS, false),
        };
        // The action may end a delay that has kept the group from expiring.
        if let Some(name) = range.group.as_deref().filter(|_| queue.options.group_expiry_seconds > 0)
            && let Some(group) = self.store.find_group(queue.id, name).await?
        {
            self.store.record_group_use(group.id).await?;
        }
        let _held = self.memory.take(Purpose::Request, limit * ROW_BYTES + 3 * LETTER_BYTES_MAX).await?;
        loop {
            let permit = self.inspection.scan_permit().await?;
            let mut rows = self.store.group_jobs(&range, limit + 1).await?;
            let next = rows.get(limit).map(|row| (row.partition_name.clone(), row.offset.0));
            rows.truncate(limit);
            let positions: BTreeSet<_> = rows.iter().map(|job| (job.partition, job.group_name.clone())).collect();
            drop(permit);
            rows.sort_unstable_by_key(|row| (row.partition, row.offset));
            let mut rows = rows.into_iter();
            while !rows.as_slice().is_empty() {
                if Instant::now() > deadline {
                    return Ok(report);
                }
                self.apply_to_first(queue, &mut rows, action, takes_batches, &mut report).await?;
            }
            // The retry itself ends a pause that crashes have caused.
            report.is_paused =
                report.is_paused || action == JobAction::Retry && self.jobs.is_any_paused(&positions).await?;
            let Some(next) = next else { return Ok(ActionReport { is_complete: true, ..report }) };
            range.from = next;
        }
    }

    /// Takes as many jobs from `rows` as fit into one transaction.
    async fn apply_to_first(
        &self,
        queue: &Queue,
        rows: &mut std::vec::IntoIter<JobRow>,
        action: JobAction,
        takes_batches: bool,
        report: &mut ActionReport,
    ) -> BrokerResult<()> {
        // The segment's reservation also covers a last letter that exceeds the size limit.
        let (mut changes, mut segment, mut bytes) = (Vec::new(), None, 0);
        while changes.len() < CHANGES_MAX && bytes < LETTER_BYTES_MAX {
            let Some(row) = rows.next() else { break };
            if action == JobAction::Retry {
                // Most due jobs need no write, so a request that is repeated after a timeout gets further.
                if row.is_due && !may_be_exhausted(queue, &row) {
                    report.add(JobOutcome::Done)
                } else if row.state == JobState::Waiting {
                    report.skip(WAITS)
                } else {
                    changes.push((row, None))
                }
                continue;
            }
            let Job { row, last_error, .. } = self.jobs.job(queue.qualified_name(), row);
            let reason = last_error.as_deref().unwrap_or(DEFAULT_REASON);
            let Some(source) = self.jobs.segment_of(&row, &mut segment).await? else {
                report.add(JobOutcome::Gone);
                continue;
            };
            let space = LetterSpace::Reserve(&self.store);
            let letter =
                match letter_of(space, &self.encryption, source, row.partition, row.offset, &row.group_name, reason) {
                    Err(StoreError::Refused { .. }) => {
                        report.skip(DISK_FULL);
                        continue;
                    }
                    letter => letter?,
                };
            bytes += letter.bytes();
            // A dead letter's retry count omits its last attempt.
            let retry_count = (row.failures - i32::from(row.lease_id.is_none())).max(0);
            let filed = FiledLetter { partition: row.partition, retry_count, letter };
            changes.push((row, Some(filed)));
        }
        if changes.is_empty() { Ok(()) } else { self.commit(queue, &changes, takes_batches, report).await }
    }

    async fn commit(
        &self,
        queue: &Queue,
        changes: &[(JobRow, Option<FiledLetter>)],
        takes_batches: bool,
        report: &mut ActionReport,
    ) -> BrokerResult<()> {
        let written = self.store.change_jobs(changes, takes_batches).await;
        // A failed write may have committed, so its cursors are announced too.
        let cursors: HashSet<_> = changes.iter().map(|(job, _)| ((job.partition, job.group), job.lease_id)).collect();
        let mut letters = 0;
        for ((job, letter), outcome) in changes.iter().zip(written.iter().flatten()) {
            if letter.is_some() && *outcome == JobOutcome::Done {
                letters += 1;
                self.activity.dead_lettered(job.group, 1);
            }
            report.add(*outcome);
        }
        for ((partition, group), lease) in cursors {
            self.ack.settled(partition, Change { group, holder: lease.map(LeaseId), release: Some(Release::ENDED) });
        }
        metrics::counter!(crate::metrics::DEAD_LETTERS).increment(letters);
        self.activity.edited(queue.id);
        written?;
        Ok(())
    }
}
