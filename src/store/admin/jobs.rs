//! Lists and changes *jobs*: the messages that a consumer group has received and not finished, on both kinds of queue.

use std::sync::LazyLock;

use chrono::{DateTime, Utc};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use crate::ids::{GroupId, Offset, PartitionId, QueueId};
use crate::store::Store;
use crate::store::cursors::acks::last_errors::LastError;
use crate::store::cursors::acks::letters::FiledLetter;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::transaction::file_letters;

/// Each change is a subtransaction, and more than 64 of them would slow down the snapshots of all sessions.
pub const CHANGES_MAX: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, sqlx::Type, strum::IntoStaticStr)]
#[sqlx(type_name = "text", rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum JobState {
    Running,
    /// The message has failed, was postponed, or its lease has expired.
    Retrying,
    /// The message has the header `queen-wait`, and a pop has held it back behind unfinished messages.
    Waiting,
    /// The message has only lost its lease together with another one, or its wait has ended.
    Pending,
}

/// Selects jobs in the order of partition name and offset.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JobRange {
    pub queue: QueueId,
    /// `None` selects all groups.
    pub group: Option<String>,
    pub states: Vec<JobState>,
    /// The partition and offset at which the range starts.
    pub from: (String, i64),
    /// If set, the range ends at this offset of the same partition.
    pub to: Option<i64>,
}

impl JobRange {
    fn query<T>(&self, sql: &'static str, limit: Option<i64>) -> QueryAs<'static, Postgres, T, PgArguments>
    where
        T: for<'r> FromRow<'r, PgRow>,
    {
        let states: Vec<&'static str> = self.states.iter().map(|state| state.into_str()).collect();
        let query = sqlx::query_as(sql).bind(self.queue.0).bind(self.group.clone()).bind(states);
        query.bind(self.from.0.clone()).bind(self.from.1).bind(self.to).bind(limit)
    }
}

#[derive(Clone, Debug, FromRow)]
pub struct JobRow {
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    pub partition_name: String,
    #[sqlx(rename = "group_id", try_from = "i32")]
    pub group: GroupId,
    pub group_name: String,
    #[sqlx(rename = "log_offset", try_from = "i64")]
    pub offset: Offset,
    pub state: JobState,
    pub attempts: i32,
    /// The failures that have counted against `retryLimit`.
    pub failures: i32,
    pub lease_id: Option<Uuid>,
    /// The end of the lease or retry delay.
    pub due_at: Option<DateTime<Utc>>,
    /// Whether that time has passed on the database's clock.
    pub is_due: bool,
    last_error: Option<Vec<u8>>,
}

impl JobRow {
    pub fn last_error(&self) -> Option<LastError> {
        self.last_error.as_deref().and_then(LastError::unpack)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, sqlx::Type)]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum JobOutcome {
    Done,
    /// The message was finished or leased again meanwhile.
    Gone,
    Locked,
    /// An ordered cursor would have to skip earlier messages.
    Behind,
}

impl Store {
    pub async fn group_jobs(&self, range: &JobRange, limit: usize) -> StoreResult<Vec<JobRow>> {
        let query = range.query::<JobRow>(sql_file!("jobs"), i64::try_from(limit).ok());
        query.fetch_all(&self.pool).timed("reading cursors").await
    }

    /// Counts the jobs of the range, up to `limit` if that is given.
    pub async fn count_group_jobs(&self, range: &JobRange, limit: Option<i64>) -> StoreResult<i64> {
        static SQL: LazyLock<String> = LazyLock::new(|| format!("SELECT count(*) FROM ({}) jobs", sql_file!("jobs")));
        Ok(range.query::<(i64,)>(SQL.as_str(), limit).fetch_one(&self.pool).timed("reading cursors").await?.0)
    }

    /// Returns the offset and id of the replays of the message `id` among the newest `scanned_max` dead letters after the
    /// offset `after`, up to `limit` of them. Also returns whether the search has reached `scanned_max`.
    pub async fn dead_replays(
        &self,
        partition: PartitionId,
        id: &str,
        after: Offset,
        limit: usize,
        scanned_max: i64,
    ) -> StoreResult<(Vec<(i64, String)>, bool)> {
        let query = sqlx::query_as::<_, (Vec<i64>, Vec<String>, bool)>(
            "WITH newest AS MATERIALIZED (SELECT log_offset, \
                 CASE WHEN transaction_id <> $2 AND queen.is_letter_of($2, transaction_id, headers) THEN transaction_id END AS copy_id \
               FROM queen.dead_letters WHERE partition_id = $1 AND log_offset > $3 ORDER BY log_offset DESC LIMIT $5) \
             SELECT coalesce(array_agg(log_offset), '{}'), coalesce(array_agg(copy_id::text), '{}'), (SELECT count(*) FROM newest) = $5 \
             FROM (SELECT * FROM newest WHERE copy_id IS NOT NULL ORDER BY log_offset DESC LIMIT $4) copies",
        );
        let (offsets, ids, is_cut) = query
            .bind(partition.0)
            .bind(id)
            .bind(after.0)
            .bind(limit as i64)
            .bind(scanned_max)
            .fetch_one(&self.pool)
            .timed("finding a dead letter")
            .await?;
        Ok((offsets.into_iter().zip(ids).collect(), is_cut))
    }

    /// Finishes the jobs that come with a dead letter and stores it, and makes the others due. `jobs` must be sorted by
    /// partition id and offset. With `takes_batches`, the rest of an ordered batch stays leased for the next call.
    pub async fn change_jobs(
        &self,
        jobs: &[(JobRow, Option<FiledLetter>)],
        takes_batches: bool,
    ) -> StoreResult<Vec<JobOutcome>> {
        let mut tx = self.pool.begin().timed("moving cursors").await?;
        let changed: Vec<JobOutcome> = sqlx::query_scalar(
            "SELECT c.* FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::uuid[], $5::boolean[]) \
               WITH ORDINALITY AS u (part, reader, target, lease, gives_up, ord), \
               queen.change_job(u.part, u.reader, u.target, u.lease, u.gives_up, $6) c ORDER BY u.ord",
        )
        .bind(jobs.iter().map(|(job, _)| job.partition.0).collect::<Vec<_>>())
        .bind(jobs.iter().map(|(job, _)| job.group.0).collect::<Vec<_>>())
        .bind(jobs.iter().map(|(job, _)| job.offset.0).collect::<Vec<_>>())
        .bind(jobs.iter().map(|(job, _)| job.lease_id).collect::<Vec<_>>())
        .bind(jobs.iter().map(|(_, letter)| letter.is_some()).collect::<Vec<_>>())
        .bind(takes_batches)
        .fetch_all(&mut *tx)
        .timed("moving cursors")
        .await?;
        let mut letters: Vec<&FiledLetter> = Vec::new();
        for ((_, letter), outcome) in jobs.iter().zip(&changed) {
            letters.extend(letter.as_ref().filter(|_| *outcome == JobOutcome::Done));
        }
        if !letters.is_empty() {
            file_letters(&mut tx, &letters).await?;
        }
        tx.commit().timed("moving cursors").await?;
        Ok(changed)
    }
}
