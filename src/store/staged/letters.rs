//! Moves the dead letters that the SQL function `queen.ack` leaves in `queen.staged_letters` to `queen.dead_letters`.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, TenantId};
use crate::store::Store;
use crate::store::dead_letters::{LetterSource, NewDeadLetter};
use crate::store::error::{StoreResult, Timed};

/// The size of a page of staged dead letters.
pub const LETTERS_MAX: usize = 100;

/// A message that the SQL function `queen.ack` has marked as a dead letter. A broker must still copy it from its
/// segment.
#[derive(Debug, sqlx::FromRow)]
pub struct StagedLetter {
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

    /// Reads a message that `queen.ack` marked as a dead letter. `None` if another broker has already handled it.
    pub async fn staged_letter(&self, id: Uuid) -> StoreResult<Option<StagedLetter>> {
        let query = sqlx::query_as("SELECT * FROM queen.staged_letters WHERE id = $1").bind(id);
        query.fetch_optional(&self.pool).timed("filing dead letters").await
    }

    /// Stores a dead letter and deletes its row in `queen.staged_letters`. Returns `false` if the row was gone or
    /// the queue has been deleted. The letter is dated by its ack, so the order in which letters are stored is irrelevant.
    pub async fn file_staged_letter(
        &self,
        id: Uuid,
        staged: (PartitionId, i32),
        letter: &NewDeadLetter,
    ) -> StoreResult<bool> {
        let query = sqlx::query(
            "WITH gone AS (DELETE FROM queen.staged_letters WHERE id = $1 RETURNING 1) \
             INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, \
               partition_name, message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers, \
               failed_at) \
             SELECT $4, $5, $6, $2, $7, $8, $9, $10, $11, $12, $13, $14, $3, $15, $16, $17, least($18, now()) FROM gone \
             WHERE EXISTS (SELECT FROM queen.queues WHERE id = $6 FOR KEY SHARE)",
        );
        let (partition, retry_count) = staged;
        let query = letter.bind(query.bind(id).bind(partition.0).bind(retry_count)).bind(acked_at(id));
        let filed = query.execute(&self.pool).timed("filing dead letters").await?.rows_affected() == 1;
        if filed {
            metrics::counter!(crate::metrics::DEAD_LETTERS).increment(1);
        }
        Ok(filed)
    }
}

/// Returns the time in the id of a staged dead letter. Rows from before migration 92 have random ids.
fn acked_at(id: Uuid) -> Option<DateTime<Utc>> {
    let (high, _) = id.as_u64_pair();
    let micros = (high >> 16) * 1000 + ((high & 0xfff) * 1000).div_ceil(4096);
    DateTime::from_timestamp_micros(i64::try_from(micros).ok()?).filter(|_| id.get_version_num() == 7)
}
