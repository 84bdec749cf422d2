//! Runs background jobs that replay or delete all dead letters matching a filter.
//!
//! A job scans the dead letters twice, first to count them and then to process them. Each step handles one page.
//! Progress is stored in PostgreSQL, so any broker can run the next step.
//!
//! It is safe for two brokers to run the same step. A dead letter can be replayed only once, and only the broker that
//! started the step last saves the job's progress.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::causes::{cause_of, is_chosen};
use super::{DeadLetters, Destination, LetterSelector, ReplayError, ReplayResult};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::spool::Spool;
use crate::ids::{QueueName, TenantId};
use crate::store::Store;
use crate::store::admin::letter_jobs::ScannedLetter;
pub use crate::store::admin::letter_jobs::{JobAction, JobId, JobSpec, JobState, LetterJob};

/// The number of dead letters that a bulk replay or delete job reads per step.
const STEP_LETTERS: i64 = 250;
/// If a broker does not finish a step of a bulk job within this time, any broker may run that step again.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The polling interval for jobs that other brokers have created or abandoned.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The dead letters of this many partitions are replayed concurrently.
const CONCURRENT_PARTITIONS: usize = 16;
/// The maximum number of unfinished jobs per tenant.
const OPEN_MAX: i64 = 16;
const LISTED_MAX: i64 = 50;
/// A bulk job may select at most this many error causes, and as many dead-letter ids. Each step reloads both lists.
const NAMED_MAX: usize = 1_000;
const KEY_BYTES_MAX: usize = 64;

#[derive(Clone, Debug)]
pub struct LetterJobs {
    store: Store,
    letters: DeadLetters,
    spool: Spool,
    job_created: Arc<Notify>,
}

enum Outcome {
    Done,
    Kept,
    Superseded,
    Failed(String),
}

impl LetterJobs {
    pub fn new(store: Store, letters: DeadLetters, spool: Spool) -> LetterJobs {
        LetterJobs { store, letters, spool, job_created: Arc::default() }
    }

    /// Creates a background job that replays or deletes the matching dead letters that exist now.
    pub async fn begin(&self, order: &JobSpec) -> BrokerResult<LetterJob> {
        let causes = &order.choice.causes;
        if causes.len().max(order.letters.len()) > NAMED_MAX {
            let why = format!(
                "an operation accepts at most {NAMED_MAX} causes and {NAMED_MAX} ids; filter by queue, text or time instead"
            );
            return Err(BrokerError::Invalid(why));
        }
        if causes.iter().any(|key| key.len() > KEY_BYTES_MAX) {
            return Err(BrokerError::Invalid(
                "causes must contain cause keys, as returned by GET /api/v1/dlq/causes".to_owned(),
            ));
        }
        self.letters.staged().store_all(order.choice.tenant, order.choice.queue.as_deref()).await?;
        let job = self.store.create_letter_job(order, OPEN_MAX).await?;
        self.job_created.notify_one();
        job.ok_or_else(|| BrokerError::overloaded("too many bulk operations on dead letters are running", 5))
    }

    /// Lists the unfinished jobs, followed by the most recently finished ones.
    pub async fn list(&self, tenant: TenantId) -> BrokerResult<Vec<LetterJob>> {
        Ok(self.store.letter_jobs(tenant, LISTED_MAX).await?)
    }

    pub async fn find(&self, tenant: TenantId, id: JobId) -> BrokerResult<Option<LetterJob>> {
        Ok(self.store.letter_job(tenant, id).await?)
    }

    /// Cancels a bulk job. The page of dead letters that is being processed still completes.
    pub async fn cancel(&self, tenant: TenantId, id: JobId) -> BrokerResult<Option<LetterJob>> {
        self.store.cancel_letter_job(tenant, id).await?;
        self.find(tenant, id).await
    }

    /// Processes bulk replay and delete jobs, one page of dead letters at a time, until `stop` is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        while let Some(stepped) = stop.run_until_cancelled(self.step()).await {
            let warn = |error: &BrokerError| tracing::warn!(%error, "a step of a bulk operation on dead letters failed and will be retried");
            if !stepped.inspect_err(warn).unwrap_or(false) {
                stop.run_until_cancelled(tokio::time::timeout(POLL_INTERVAL, self.job_created.notified())).await;
            }
        }
        Ok(())
    }

    /// Processes one page of dead letters for one bulk job, and selects the next page. Returns whether a job was due.
    async fn step(&self) -> BrokerResult<bool> {
        let Some(mut job) = self.store.take_letter_job(STEP_TIMEOUT).await? else { return Ok(false) };
        match job.order.action {
            _ if job.in_hand.is_empty() => {}
            // Maintenance mode has paused pushes. The job is picked up again after `STEP_TIMEOUT`.
            JobAction::Replay if self.spool.maintenance() => return Ok(true),
            JobAction::Replay => self.replay(&mut job).await?,
            JobAction::Delete => {
                self.letters.delete_each(job.order.choice.tenant, &job.in_hand).await?;
                job.done += job.in_hand.len() as i64;
            }
        }
        let mut page = self.store.letters_after(&self.letters.encryption, &job, STEP_LETTERS).await?;
        let choice = &job.order.choice;
        let is_selected = |letter: &ScannedLetter| {
            letter.reason.as_ref().is_some_and(|reason| is_chosen(&cause_of(reason), &choice.causes))
        };
        // Only a broker with the key can tell whether the filter selects such a letter. It will repeat this step.
        if let Some(letter) = page.iter().find(|letter| letter.is_unreadable && !is_selected(letter)) {
            self.letters.encryption.report_missing_key(QueueName { tenant: choice.tenant, name: &letter.queue_name });
            return Err(BrokerError::MissingKey);
        }
        (job.after_at, job.after_id) = page.last().map(|last| (last.failed_at, last.id)).unzip();
        page.retain(is_selected);
        let is_counting = job.state == JobState::Counting;
        if is_counting {
            job.total += page.len() as i64;
        } else {
            (job.in_hand, job.lanes) = page.iter().map(|letter| (letter.id, letter.partition_id)).unzip();
        }
        if job.after_id.is_none() {
            job.state = if is_counting { JobState::Running } else { JobState::Done };
        }
        self.store.save_letter_job(&job).await?;
        Ok(true)
    }

    async fn replay(&self, job: &mut LetterJob) -> BrokerResult<()> {
        let mut lanes: HashMap<i64, Vec<Uuid>> = HashMap::new();
        for (id, lane) in job.in_hand.iter().zip(&job.lanes) {
            lanes.entry(*lane).or_default().push(*id);
        }
        let moves = stream::iter(lanes.into_values()).map(|ids| self.replay_in_order(&job.order, ids));
        let outcomes: Vec<Outcome> = moves.buffer_unordered(CONCURRENT_PARTITIONS).try_concat().await?;
        for outcome in outcomes {
            match outcome {
                Outcome::Done => job.done += 1,
                Outcome::Kept => job.kept += 1,
                Outcome::Superseded => {
                    job.kept += 1;
                    job.superseded += 1;
                }
                Outcome::Failed(why) => {
                    job.failed += 1;
                    job.error.get_or_insert(why);
                }
            }
        }
        Ok(())
    }

    /// Replays the dead letters of one partition in order. It stops at a transient error, so that later messages cannot
    /// overtake the failed one.
    async fn replay_in_order(&self, order: &JobSpec, ids: Vec<Uuid>) -> BrokerResult<Vec<Outcome>> {
        let to =
            Destination { queue: order.to_queue.clone(), partition: None, only_failed_group: order.only_failed_group };
        let mut outcomes = Vec::with_capacity(ids.len());
        for id in ids {
            let letter = LetterSelector::Id(id.to_string());
            outcomes.push(match self.letters.replay(order.choice.tenant, &letter, &to).await {
                Ok(replayed) => match replayed.result {
                    ReplayResult::Moved { .. } => Outcome::Done,
                    ReplayResult::Duplicate(_) => Outcome::Kept,
                    ReplayResult::Superseded => Outcome::Superseded,
                },
                Err(ReplayError::Gone) => Outcome::Done,
                Err(ReplayError::Transient(why)) => return Err(BrokerError::Failed(why)),
                Err(ReplayError::MissingKey) => return Err(BrokerError::MissingKey),
                Err(ReplayError::Unknown(_)) => return Err(BrokerError::OutcomeUnknown),
                Err(ReplayError::Broker(BrokerError::Invalid(why) | BrokerError::Failed(why))) => Outcome::Failed(why),
                Err(ReplayError::Broker(error @ BrokerError::Limited { .. })) => Outcome::Failed(error.to_string()),
                Err(ReplayError::Broker(error)) => return Err(error),
                Err(error) => Outcome::Failed(error.to_string()),
            });
        }
        Ok(outcomes)
    }
}
