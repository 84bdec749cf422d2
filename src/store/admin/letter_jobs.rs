//! Stores background jobs that replay or delete many dead letters, with their progress.

use std::time::Duration;

use chrono::{DateTime, Utc};
use serde::Serialize;
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::dead_letters::reasons::{ReasonKey, Search, or_sealed};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::inspect::console::REASON_CHARS;
use crate::store::inspect::spellings::text_pattern;
use crate::store::statement::sql_file;

/// Each step of a job for one partition sorts that partition's dead letters. If it has this many, the job instead scans
/// all dead letters in the order of an index.
const SORTED_MAX: i64 = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, sqlx::Type)]
#[sqlx(transparent)]
pub struct JobId(pub Uuid);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, sqlx::Type)]
#[serde(rename_all = "lowercase")]
#[sqlx(type_name = "text", rename_all = "lowercase")]
pub enum JobAction {
    Replay,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, sqlx::Type)]
#[serde(rename_all = "lowercase")]
#[sqlx(type_name = "text", rename_all = "lowercase")]
pub enum JobState {
    Counting,
    Running,
    Done,
    Cancelled,
}

/// The filter that selects which dead letters to replay or delete in bulk. All conditions that are set must match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, sqlx::FromRow)]
pub struct LetterSelection {
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub queue: Option<String>,
    #[sqlx(rename = "group_name")]
    pub group: Option<String>,
    #[sqlx(rename = "partition_name")]
    pub partition: Option<String>,
    /// The earliest failure time to include.
    pub since: Option<DateTime<Utc>>,
    /// Only dead letters that failed before this time are included.
    pub before: Option<DateTime<Utc>>,
    /// Text that the dead letter's error message must contain, ignoring case. Empty matches everything.
    #[sqlx(rename = "words")]
    pub text: String,
    /// The hashes of the causes to include. A cause is a group of similar error messages. Empty includes all causes.
    pub causes: Vec<String>,
}

/// The parameters of a background job that replays or deletes dead letters.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct JobSpec {
    pub action: JobAction,
    #[sqlx(flatten)]
    pub choice: LetterSelection,
    /// If this list is not empty, only the dead letters with these ids are processed.
    pub letters: Vec<Uuid>,
    /// The queue to replay into, instead of the original one.
    pub to_queue: Option<String>,
    /// Whether each message is replayed only for the consumer group that failed to process it. `None` means that
    /// this applies to the dead letters of `to_queue`, and not to those of other queues.
    pub only_failed_group: Option<bool>,
}

/// A background job that replays or deletes dead letters, and its progress, as stored in `queen.letter_jobs`.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterJob {
    pub id: JobId,
    #[sqlx(flatten)]
    pub order: JobSpec,
    pub state: JobState,
    pub total: i64,
    /// The number of dead letters that were replayed or deleted.
    pub done: i64,
    /// The number of dead letters that were left in place because their replay was a duplicate or was superseded.
    pub kept: i64,
    /// How many of those were superseded.
    pub superseded: i64,
    /// The number of dead letters that remain because their replay failed.
    pub failed: i64,
    /// The error of the first failed replay.
    pub error: Option<String>,
    pub after_at: Option<DateTime<Utc>>,
    pub after_id: Option<Uuid>,
    pub in_hand: Vec<Uuid>,
    pub lanes: Vec<i64>,
    pub holder: Option<Uuid>,
    pub created_at: DateTime<Utc>,
    pub ended_at: Option<DateTime<Utc>>,
}

/// A candidate dead letter, read by a background job that replays or deletes dead letters.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ScannedLetter {
    pub id: Uuid,
    pub failed_at: DateTime<Utc>,
    pub partition_id: i64,
    /// The dead letter's error message, or `None` if the job's filter on group, partition, ids or text excludes it.
    pub reason: Option<String>,
    pub queue_name: String,
    /// Whether the error message is encrypted with a key that this broker lacks.
    #[sqlx(skip)]
    pub is_unreadable: bool,
}

/// The columns of `queen.letter_jobs`. A prepared `SELECT *` would fail once a later migration adds a column.
macro_rules! columns {
    () => {
        "id, tenant, action, queue, group_name, since, words, causes, letters, to_queue, state, total, done, kept, failed, error, \
         after_at, after_id, in_hand, lanes, holder, ended_at, partition_name, superseded, \
         CASE WHEN NOT groups_depend_on_queue THEN only_failed_group END AS only_failed_group, \
         coalesce(started_at, created_at) AS created_at, created_at + interval '1 microsecond' AS before"
    };
}

impl Store {
    /// Creates a job to replay or delete dead letters. Returns `None` if the tenant has `open_max` unfinished jobs.
    pub async fn create_letter_job(&self, order: &JobSpec, open_max: i64) -> StoreResult<Option<LetterJob>> {
        sqlx::query_as(concat!(
            "INSERT INTO queen.letter_jobs (id, tenant, action, queue, group_name, since, words, causes, letters, to_queue, \
               only_failed_group, groups_depend_on_queue, partition_name, started_at, created_at) \
             SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $12::boolean IS TRUE, $12::boolean IS NULL, $14, now(), \
               CASE WHEN $13::timestamptz IS NULL THEN now() ELSE least(now(), $13) - interval '1 microsecond' END \
             WHERE (SELECT count(due_at) FROM queen.letter_jobs WHERE tenant = $2) < $11 RETURNING ",
            columns!()
        ))
        .bind(Uuid::now_v7())
        .bind(order.choice.tenant.0)
        .bind(order.action)
        .bind(&order.choice.queue)
        .bind(&order.choice.group)
        .bind(order.choice.since)
        .bind(&order.choice.text)
        .bind(&order.choice.causes)
        .bind(&order.letters)
        .bind(&order.to_queue)
        .bind(open_max)
        .bind(order.only_failed_group)
        .bind(order.choice.before)
        .bind(&order.choice.partition)
        .fetch_optional(&self.pool)
        .timed("letter jobs")
        .await
    }

    /// Lists a tenant's dead-letter jobs: first the unfinished ones, then the most recently finished ones.
    pub async fn letter_jobs(&self, tenant: TenantId, limit: i64) -> StoreResult<Vec<LetterJob>> {
        let sql = concat!(
            "SELECT ",
            columns!(),
            " FROM queen.letter_jobs WHERE tenant = $1 ORDER BY greatest(ended_at) DESC, id DESC LIMIT $2"
        );
        sqlx::query_as(sql).bind(tenant.0).bind(limit).fetch_all(&self.pool).timed("letter jobs").await
    }

    pub async fn letter_job(&self, tenant: TenantId, id: JobId) -> StoreResult<Option<LetterJob>> {
        let sql = concat!("SELECT ", columns!(), " FROM queen.letter_jobs WHERE id = $2 AND (tenant = $1) IS TRUE");
        sqlx::query_as(sql).bind(tenant.0).bind(id).fetch_optional(&self.pool).timed("letter jobs").await
    }

    /// Cancels a dead-letter job. The batch of dead letters that is being processed still completes.
    pub async fn cancel_letter_job(&self, tenant: TenantId, id: JobId) -> StoreResult<()> {
        let sql = "UPDATE queen.letter_jobs SET state = 'cancelled', due_at = NULL, ended_at = now() \
                   WHERE id = $2 AND (tenant = $1 AND ended_at IS NULL) IS TRUE";
        sqlx::query(sql).bind(tenant.0).bind(id).execute(&self.pool).timed("letter jobs").await.map(drop)
    }

    /// Takes the dead-letter job that has been due longest. Other brokers cannot take it until `length` has passed.
    pub async fn take_letter_job(&self, length: Duration) -> StoreResult<Option<LetterJob>> {
        sqlx::query_as(concat!(
            "UPDATE queen.letter_jobs SET holder = $2, due_at = now() + make_interval(secs => $1) \
             WHERE id = (SELECT id FROM queen.letter_jobs WHERE due_at <= now() \
               AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED) \
             RETURNING ",
            columns!()
        ))
        .bind(length.as_secs_f64())
        .bind(Uuid::new_v4())
        .fetch_optional(&self.pool)
        .timed("letter jobs")
        .await
    }

    /// Saves a dead-letter job's progress after one batch, unless another broker has taken the job over. A job that was
    /// cancelled during the batch stays cancelled.
    pub async fn save_letter_job(&self, job: &LetterJob) -> StoreResult<()> {
        sqlx::query(
            "UPDATE queen.letter_jobs SET state = CASE WHEN ended_at IS NULL THEN $3 ELSE state END, \
               due_at = CASE WHEN ended_at IS NULL AND $3 <> 'done' THEN now() END, \
               ended_at = coalesce(ended_at, CASE WHEN $3 = 'done' THEN now() END), holder = NULL, \
               (total, done, kept, failed, error, after_at, after_id, in_hand, lanes, superseded) \
                 = ($4, $5, $6, $7, $8, $9, $10, $11, $12, $13) \
             WHERE id = $1 AND holder = $2",
        )
        .bind(job.id)
        .bind(job.holder)
        .bind(job.state)
        .bind(job.total)
        .bind(job.done)
        .bind(job.kept)
        .bind(job.failed)
        .bind(&job.error)
        .bind(job.after_at)
        .bind(job.after_id)
        .bind(&job.in_hand)
        .bind(&job.lanes)
        .bind(job.superseded)
        .execute(&self.pool)
        .timed("letter jobs")
        .await
        .map(drop)
    }

    /// Reads the job's next dead letters, oldest first. Dead letters that are newer than the job are excluded, so that
    /// a message which fails again is not replayed forever.
    pub async fn letters_after(
        &self,
        key: &dyn ReasonKey,
        job: &LetterJob,
        limit: i64,
    ) -> StoreResult<Vec<ScannedLetter>> {
        let choice = &job.order.choice;
        let partitions = self.partitions_to_sort(choice).await?;
        let page = self.scan_letters(false, key, job, partitions.as_deref(), limit).await?;
        // Only a job without a `before` filter has its cutoff after its start, by one microsecond.
        let has_before_filter = choice.before.is_some_and(|before| before <= job.created_at);
        if !page.is_empty() || has_before_filter {
            return Ok(page);
        }
        // A time in the future comes from a clock that was ahead, so these dead letters are older than the job too.
        self.scan_letters(true, key, job, partitions.as_deref(), limit).await
    }

    /// Returns the selected partitions, unless all are selected or they have too many dead letters to sort.
    async fn partitions_to_sort(&self, choice: &LetterSelection) -> StoreResult<Option<Vec<i64>>> {
        let Some(name) = &choice.partition else { return Ok(None) };
        let partitions = self.partitions_with_letters(choice.tenant, choice.queue.as_deref(), name).await?;
        let sql = "SELECT count(*) < $2 FROM (SELECT FROM queen.letters_in($1) d LIMIT $2::bigint) d";
        let query = sqlx::query_scalar(sql).bind(&partitions).bind(SORTED_MAX);
        let are_few: bool = query.fetch_one(&self.pool).timed("listing dead letters").await?;
        Ok(are_few.then_some(partitions))
    }

    async fn scan_letters(
        &self,
        in_future: bool,
        key: &dyn ReasonKey,
        job: &LetterJob,
        partitions: Option<&[i64]>,
        limit: i64,
    ) -> StoreResult<Vec<ScannedLetter>> {
        let choice = &job.order.choice;
        let pattern = text_pattern(&choice.text);
        let mut letters: Vec<ScannedLetter> = sqlx::query_as(sql_file!("letters_after"))
            .bind(choice.tenant.0)
            .bind(&choice.queue)
            .bind(&choice.group)
            .bind(&job.order.letters)
            .bind(REASON_CHARS)
            .bind(job.after_at.or(choice.since).unwrap_or_default())
            .bind(job.after_id.unwrap_or_default())
            .bind(choice.before)
            .bind(limit)
            .bind(pattern.as_deref().map(or_sealed))
            .bind(&choice.partition)
            .bind(partitions)
            .bind(in_future)
            .fetch_all(&self.pool)
            .timed("listing dead letters")
            .await?;
        let search = Search::new(key, choice.tenant, pattern.as_deref());
        for letter in &mut letters {
            let Some(reason) = letter.reason.take() else { continue };
            letter.is_unreadable = !search.can_read(&reason);
            letter.reason = search.matching(reason, REASON_CHARS as usize).during("listing dead letters")?;
        }
        Ok(letters)
    }

    /// Deletes up to `rows_max` dead-letter jobs that ended more than a week ago, and returns how many it deleted.
    pub async fn purge_letter_jobs(&self, rows_max: i64) -> StoreResult<u64> {
        let sql = "DELETE FROM queen.letter_jobs WHERE id = ANY (ARRAY( \
               SELECT id FROM queen.letter_jobs WHERE ended_at < now() - interval '7 days' \
                 AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) LIMIT $1 FOR UPDATE SKIP LOCKED))";
        Ok(sqlx::query(sql).bind(rows_max).execute(&self.pool).timed("letter jobs").await?.rows_affected())
    }
}
