//! Stores, lists and deletes dead letters. A dead letter is a copy of a message that a consumer group could not
//! process. It outlives the message, so the table has no foreign keys.

pub mod reasons;

use chrono::{DateTime, Utc};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::statement::sql_file;

/// A stored dead letter. It can be deleted, but never changes.
#[derive(Clone, Debug, FromRow)]
pub struct DeadLetter {
    pub id: Uuid,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    pub queue_name: String,
    pub partition_name: String,
    /// The consumer group that failed to process the message.
    pub group_name: String,
    pub transaction_id: String,
    /// The payload in its stored form, which may be encrypted.
    pub payload: Vec<u8>,
    /// The message's headers, as JSON.
    pub headers: Option<String>,
    /// Whether the payload is an encryption envelope. True for old rows that do not record this.
    pub is_encrypted: bool,
    /// The error that the consumer or the broker reported, in its stored form (`reasons.rs`).
    pub reason: String,
    /// The message's retry count when it became a dead letter.
    pub retry_count: i32,
    pub failed_at: DateTime<Utc>,
}

/// Identifies one dead letter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LetterAddress {
    Id(Uuid),
    /// The newest dead letter, from any group, of the message with this partition and transaction id.
    Message(PartitionId, String),
}

/// Selects a tenant's dead letters, optionally of one queue, of one group, or of some partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LetterFilter {
    pub tenant: TenantId,
    pub queue: Option<QueueId>,
    pub group: Option<String>,
    /// As returned by [`Store::partitions_with_letters`].
    pub partitions: Option<Vec<i64>>,
}

/// The bounds of one page of dead letters.
#[derive(Clone, Copy, Debug)]
pub struct LetterPage {
    pub limit: i64,
    pub offset: i64,
    /// The page ends once its rows exceed this many bytes in total. It always includes its first row.
    pub bytes_max: i64,
}

/// The segment that contains a message, with the names needed to turn that message into a dead letter.
#[derive(Clone, Debug, FromRow)]
pub struct LetterSource {
    /// The offset of the segment's first message.
    #[sqlx(rename = "base_offset", try_from = "i64")]
    pub base: Offset,
    /// The uncompressed size of the segment.
    #[sqlx(try_from = "i32")]
    pub payload_bytes: usize,
    /// The segment's encoded messages. Empty if the segment is larger than the `bytes_max` that it was read with.
    pub frames: Vec<u8>,
    /// When the segment was committed.
    pub created_at: DateTime<Utc>,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    pub queue_name: String,
    pub partition_name: String,
    /// Whether the queue has encryption enabled.
    pub encrypts: bool,
}

/// A row to insert into `queen.dead_letters`. Its partition id and retry count are passed separately.
#[derive(Clone, Debug)]
pub struct NewDeadLetter {
    /// The dead letter's own id, which differs from the id of the message.
    pub id: Uuid,
    pub tenant: TenantId,
    pub queue: QueueId,
    pub queue_name: String,
    pub partition_name: String,
    /// The consumer group that failed to process the message.
    pub group_name: String,
    pub offset: Offset,
    pub message_id: Uuid,
    pub transaction_id: String,
    /// The payload in its stored form, which may be encrypted.
    pub payload: Vec<u8>,
    /// Whether the payload is an encryption envelope.
    pub is_encrypted: bool,
    /// The error that the consumer or the broker reported, in its stored form (`reasons.rs`).
    pub reason: String,
    /// The commit time of the original message.
    pub message_created_at: DateTime<Utc>,
    /// The message's headers, as JSON.
    pub headers: Option<String>,
}

impl NewDeadLetter {
    /// The size of the columns that can be large.
    pub fn bytes(&self) -> usize {
        self.payload.len() + self.reason.len() + self.headers.as_ref().map_or(0, String::len)
    }
}

/// The columns of [`DeadLetter`].
macro_rules! select_letters {
    ($rest:literal) => {
        concat!(
            "SELECT d.id, d.tenant, d.partition_id, d.queue_id, d.queue_name, d.partition_name, d.group_name, d.transaction_id, d.payload, \
               coalesce(d.is_encrypted, true) AS is_encrypted, d.headers, d.reason, d.retry_count, d.failed_at ",
            $rest
        )
    };
}

impl LetterFilter {
    fn query<T>(&self, sql: &'static str, page: &LetterPage) -> QueryAs<'static, Postgres, T, PgArguments>
    where
        T: for<'r> FromRow<'r, PgRow>,
    {
        let query = sqlx::query_as(sql).bind(self.queue.map(|queue| queue.0)).bind(self.group.clone());
        query.bind(page.limit).bind(page.offset).bind(page.bytes_max).bind(self.tenant.0).bind(self.partitions.clone())
    }
}

impl Store {
    /// Returns the ids of the partitions with this name that have dead letters, in one queue or in all of the tenant's.
    pub async fn partitions_with_letters(
        &self,
        tenant: TenantId,
        queue: Option<&str>,
        name: &str,
    ) -> StoreResult<Vec<i64>> {
        let sql = "SELECT p.id FROM (SELECT id FROM queen.queues WHERE tenant = $1 AND queen.matches_name(name, $2) OFFSET 0) q, \
               queen.partition_by_name(q.id, $3) p \
             WHERE (SELECT 1 FROM queen.dead_letters d WHERE d.partition_id = p.id LIMIT 1) IS NOT NULL";
        sqlx::query_scalar(sql)
            .bind(tenant.0)
            .bind(queue)
            .bind(name)
            .fetch_all(&self.pool)
            .timed("listing dead letters")
            .await
    }

    /// Finds the dead letters of the replays of a message, newest first. It searches at most `rows_max` of the
    /// partition's dead replays, and also returns whether it has reached that limit.
    pub async fn letters_of_replays(
        &self,
        tenant: TenantId,
        partition: PartitionId,
        original: &str,
        rows_max: i64,
    ) -> StoreResult<(Vec<Uuid>, bool)> {
        // In any collation, the range covers `dlq:` followed by a UUID.
        sqlx::query_as(
            "SELECT coalesce(array_agg(id ORDER BY failed_at DESC, id DESC) FILTER (WHERE is_match), '{}'), count(*) >= $4 \
             FROM (SELECT id, failed_at, queen.is_letter_of($3, transaction_id, headers) AS is_match FROM queen.dead_letters \
               WHERE (tenant = $1) IS TRUE AND queen.index_key(partition_id) = $2 \
                 AND queen.index_key(transaction_id) >= 'dlq:0' AND queen.index_key(transaction_id) < 'dlq:g' \
               ORDER BY queen.index_key(transaction_id) DESC LIMIT $4::bigint) replays",
        )
        .bind(tenant.0)
        .bind(partition.0)
        .bind(original)
        .bind(rows_max)
        .fetch_one(&self.pool)
        .timed("finding a dead letter")
        .await
    }

    /// Returns the row count and the size in bytes of a page of dead letters, without reading their payloads. The size
    /// covers only the rows that fit in `page.bytes_max`, while the count ignores that limit.
    pub async fn measure_dead_letters(&self, filter: &LetterFilter, page: &LetterPage) -> StoreResult<(usize, usize)> {
        let sql = "SELECT count(*), coalesce(sum(page.bytes) FILTER (WHERE page.before <= $5), 0)::bigint \
             FROM queen.page_of_letters($1, $2, $3, $4, $6, $7) page";
        let (rows, bytes) =
            filter.query::<(i64, i64)>(sql, page).fetch_one(&self.pool).timed("listing dead letters").await?;
        Ok((usize::try_from(rows).unwrap_or(0), usize::try_from(bytes).unwrap_or(0)))
    }

    /// One page of dead letters, newest first.
    pub async fn list_dead_letters(&self, filter: &LetterFilter, page: &LetterPage) -> StoreResult<Vec<DeadLetter>> {
        let sql = select_letters!(
            "FROM queen.page_of_letters($1, $2, $3, $4, $6, $7) page, LATERAL (SELECT * FROM queen.dead_letters WHERE id = page.id LIMIT 1) d \
             WHERE page.before <= $5 ORDER BY page.failed_at DESC, page.id DESC"
        );
        filter.query::<DeadLetter>(sql, page).fetch_all(&self.pool).timed("listing dead letters").await
    }

    /// Returns the size of a dead letter's payload and headers, or `None` if it does not exist.
    pub async fn measure_dead_letter(&self, tenant: TenantId, address: &LetterAddress) -> StoreResult<Option<usize>> {
        let query = match address {
            LetterAddress::Id(id) => {
                sqlx::query_scalar("SELECT octet_length(payload) + coalesce(octet_length(headers), 0) FROM queen.dead_letters WHERE (tenant = $1) IS TRUE AND id = $2")
                    .bind(tenant.0)
                    .bind(*id)
            }
            LetterAddress::Message(partition, transaction) => sqlx::query_scalar(
                "SELECT octet_length(payload) + coalesce(octet_length(headers), 0) FROM queen.dead_letters \
                 WHERE (tenant = $1) IS TRUE AND queen.index_key(partition_id) = $2 AND queen.index_key(transaction_id) = $3 \
                 ORDER BY failed_at DESC, id DESC LIMIT 1",
            )
            .bind(tenant.0)
            .bind(partition.0)
            .bind(transaction),
        };
        let bytes: Option<i32> = query.fetch_optional(&self.pool).timed("finding a dead letter").await?;
        Ok(bytes.map(|bytes| usize::try_from(bytes).unwrap_or(0)))
    }

    pub async fn find_dead_letter(&self, tenant: TenantId, address: &LetterAddress) -> StoreResult<Option<DeadLetter>> {
        let query = match address {
            LetterAddress::Id(id) => sqlx::query_as(select_letters!(
                "FROM queen.live_letters() d WHERE (d.tenant = $1) IS TRUE AND d.id = $2"
            ))
            .bind(tenant.0)
            .bind(*id),
            LetterAddress::Message(partition, transaction) => sqlx::query_as(select_letters!(
                "FROM queen.live_letters() d WHERE (d.tenant = $1) IS TRUE AND queen.index_key(d.partition_id) = $2 \
                   AND queen.index_key(d.transaction_id) = $3 ORDER BY d.failed_at DESC, d.id DESC LIMIT 1"
            ))
            .bind(tenant.0)
            .bind(partition.0)
            .bind(transaction),
        };
        query.fetch_optional(&self.pool).timed("finding a dead letter").await
    }

    /// Deletes every dead letter of one message. Returns their queue, or `None` if there were none.
    pub async fn delete_dead_letters_of(
        &self,
        tenant: TenantId,
        partition: PartitionId,
        transaction: &str,
    ) -> StoreResult<Option<QueueId>> {
        let queues: Vec<i32> = sqlx::query_scalar(
            "DELETE FROM queen.dead_letters WHERE id = ANY (ARRAY( \
               SELECT id FROM queen.dead_letters WHERE (tenant = $1) IS TRUE AND queen.index_key(partition_id) = $2 \
                 AND queen.index_key(transaction_id) = $3 ORDER BY greatest(id) FOR UPDATE)) RETURNING queue_id",
        )
        .bind(tenant.0)
        .bind(partition.0)
        .bind(transaction)
        .fetch_all(&self.pool)
        .timed("deleting dead letters")
        .await?;
        Ok(queues.first().copied().map(QueueId))
    }

    /// Deletes up to `rows_max` of a queue's dead letters that were stored at or before `until`, optionally of one group
    /// or partition. Without `until`, the cutoff is now, or the time of the newest dead letter if the clock was set
    /// back.
    ///
    /// Returns the number deleted, whether more may remain, and the cutoff. The number can be below `rows_max` although
    /// more remain, if other requests replay or delete some concurrently.
    pub async fn purge_dead_letters(
        &self,
        queue: QueueId,
        (group, partition): (Option<&str>, Option<PartitionId>),
        until: Option<DateTime<Utc>>,
        rows_max: i64,
    ) -> StoreResult<(i64, bool, DateTime<Utc>)> {
        sqlx::query_as(sql_file!("purge_letters"))
            .bind(queue.0)
            .bind(group)
            .bind(until)
            .bind(rows_max)
            .bind(partition.map(|partition| partition.0))
            .fetch_one(&self.pool)
            .timed("deleting dead letters")
            .await
    }
}

impl AppendTx {
    /// Locks these dead letters in id order, and returns the ids that still exist. Lock their partitions first.
    pub async fn lock_dead_letters(&mut self, ids: &[Uuid]) -> StoreResult<Vec<Uuid>> {
        sqlx::query_scalar("SELECT id FROM queen.dead_letters WHERE id = ANY($1) ORDER BY id FOR UPDATE")
            .bind(ids)
            .fetch_all(&mut *self.tx)
            .timed("locking dead letters")
            .await
    }

    /// Deletes dead letters that this transaction has locked and is replaying.
    pub async fn delete_dead_letters(&mut self, ids: &[Uuid]) -> StoreResult<()> {
        sqlx::query("DELETE FROM queen.dead_letters WHERE id = ANY($1)")
            .bind(ids)
            .execute(&mut *self.tx)
            .timed("deleting dead letters")
            .await?;
        Ok(())
    }
}
