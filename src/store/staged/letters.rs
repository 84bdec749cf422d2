//! Moves the dead letters that the SQL function `queen.ack` leaves in `queen.staged_letters` to `queen.dead_letters`.

use chrono::{DateTime, Utc};
use sqlx::Row;
use uuid::Uuid;

use crate::ids::{GroupId, Offset, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::cursors::acks::letters::{FiledLetter, bind_letters};
use crate::store::dead_letters::LetterSource;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::sql_file;

/// The size of a page of staged dead letters.
pub const LETTERS_MAX: usize = 100;

/// A message that the SQL function `queen.ack` has marked as a dead letter. A broker must still copy it from its
/// segment.
#[derive(Debug, sqlx::FromRow)]
pub struct StagedLetter {
    pub id: Uuid,
    /// The segment that contains the message.
    #[sqlx(flatten)]
    pub source: LetterSource,
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    #[sqlx(rename = "log_offset", try_from = "i64")]
    pub offset: Offset,
    /// The consumer group that failed to process the message.
    pub group_name: String,
    /// The error that the application reported.
    pub reason: String,
    /// The message's retry count when it became a dead letter.
    pub retry_count: i32,
}

impl Store {
    /// Returns the page of staged dead letters that follows the id `after`, oldest first, as (id, segment bytes).
    pub async fn staged_letters(
        &self,
        tenant: Option<TenantId>,
        queue: Option<&str>,
        after: Uuid,
    ) -> StoreResult<Vec<(Uuid, usize)>> {
        let rows: Vec<(Uuid, i32)> = sqlx::query_as(
            "SELECT id, payload_bytes FROM queen.staged_letters \
             WHERE id > $1 AND ($2::uuid IS NULL OR tenant = $2) AND ($3::text IS NULL OR queue_name = $3) ORDER BY id LIMIT $4",
        )
        .bind(after)
        .bind(tenant.map(|tenant| tenant.0))
        .bind(queue)
        .bind(LETTERS_MAX as i64)
        .fetch_all(&self.pool)
        .timed("filing dead letters")
        .await?;
        Ok(rows.into_iter().map(|(id, bytes)| (id, usize::try_from(bytes).unwrap_or(0))).collect())
    }

    /// Reads messages that `queen.ack` marked as dead letters, except those that another broker has already handled.
    pub async fn read_staged_letters(&self, ids: &[Uuid]) -> StoreResult<Vec<StagedLetter>> {
        let query = sqlx::query_as(
            "SELECT s.*, coalesce((SELECT encryption_enabled FROM queen.queues WHERE id = s.queue_id), false) AS encrypts \
             FROM queen.staged_letters s WHERE id = ANY ($1) ORDER BY id",
        ).bind(ids);
        query.fetch_all(&self.pool).timed("filing dead letters").await
    }

    /// Stores dead letters and deletes their rows in `queen.staged_letters`, whose ids must be in ascending order. Returns
    /// the queue of each stored letter, and its group unless that was deleted. A letter is not stored if its row was
    /// gone or its queue has been deleted.
    ///
    /// A letter is dated by its ack, so the order in which letters are stored is irrelevant.
    pub async fn file_staged_letters(
        &self,
        staged: &[(Uuid, FiledLetter)],
    ) -> StoreResult<Vec<(QueueId, Option<GroupId>)>> {
        let query = sqlx::query(sql_file!("file_letters"));
        let letters: Vec<&FiledLetter> = staged.iter().map(|(_, letter)| letter).collect();
        let filed = bind_letters(query, &letters)
            .bind(staged.iter().map(|(id, _)| acked_at(*id)).collect::<Vec<_>>())
            .bind(staged.iter().map(|(id, _)| *id).collect::<Vec<_>>())
            .fetch_all(&self.pool)
            .timed("filing dead letters")
            .await?;
        metrics::counter!(crate::metrics::DEAD_LETTERS).increment(filed.len() as u64);
        let ids =
            filed.iter().map(|row| Ok((QueueId(row.try_get(0)?), row.try_get::<Option<i32>, _>(1)?.map(GroupId))));
        ids.collect::<Result<_, sqlx::Error>>().during("filing dead letters")
    }
}

/// Returns the time in the id of a staged dead letter. Rows from before migration 92 have random ids.
fn acked_at(id: Uuid) -> Option<DateTime<Utc>> {
    let (high, _) = id.as_u64_pair();
    let micros = (high >> 16) * 1000 + ((high & 0xfff) * 1000).div_ceil(4096);
    DateTime::from_timestamp_micros(i64::try_from(micros).ok()?).filter(|_| id.get_version_num() == 7)
}
