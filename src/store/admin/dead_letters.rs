//! Dead letters: snapshots of given-up messages. They outlive the log, so there is no foreign key.

use chrono::{DateTime, Utc};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{PgExecutor, Postgres};
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;

/// A filed dead letter. It never changes; it only goes.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct DeadLetter {
    /// Its id.
    pub id: Uuid,
    /// Whose it is.
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    /// Where the message was.
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    /// Its queue.
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    /// Name of the queue.
    pub queue_name: String,
    /// Name of the partition.
    pub partition_name: String,
    /// The group that gave up.
    pub group_name: String,
    /// Transaction id of the message.
    pub transaction_id: String,
    /// Payload as stored.
    pub payload: Vec<u8>,
    /// Headers of the message, as JSON text.
    pub headers: Option<String>,
    /// Whether it is an encryption envelope, as far as is known.
    pub is_encrypted: bool,
    /// Why.
    pub reason: String,
    /// Failed acks charged when it was filed.
    pub retry_count: i32,
    /// When it was filed.
    pub failed_at: DateTime<Utc>,
}

/// Names one dead letter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LetterAddress {
    /// By its own id.
    Id(Uuid),
    /// The newest of this message, whichever group filed it.
    Message(PartitionId, String),
}

/// Which dead letters a listing wants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LetterFilter {
    /// Of this tenant only.
    pub tenant: TenantId,
    /// Of this queue only.
    pub queue: Option<QueueId>,
    /// Of this group only.
    pub group: Option<String>,
}

/// Which part of a listing is wanted.
#[derive(Clone, Copy, Debug)]
pub struct LetterPage {
    /// Most rows.
    pub limit: i64,
    /// Rows to skip.
    pub offset: i64,
    /// Bytes of payloads, reasons and names after which it stops; the first row is always there.
    pub bytes_max: i64,
}

/// The segment that holds a message, with the names that a dead letter keeps.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterSource {
    /// Offset of the segment's first message.
    #[sqlx(rename = "base_offset", try_from = "i64")]
    pub base: Offset,
    /// Those of the segment, as in [`crate::store::messages::segments::SegmentRow`].
    #[sqlx(try_from = "i32")]
    pub payload_bytes: usize,
    /// The stored frames; empty if they were left out.
    pub frames: Vec<u8>,
    /// When the segment was committed.
    pub created_at: DateTime<Utc>,
    /// Tenant of the queue.
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    /// The queue.
    #[sqlx(rename = "queue_id", try_from = "i32")]
    pub queue: QueueId,
    /// Its name.
    pub queue_name: String,
    /// Name of the partition.
    pub partition_name: String,
}

/// A dead letter to be filed. The cursor row's retry count is added by the statement that files it.
#[derive(Clone, Debug)]
pub struct NewDeadLetter {
    /// Its own id, fresh.
    pub id: Uuid,
    /// Tenant of the queue.
    pub tenant: TenantId,
    /// The queue.
    pub queue: QueueId,
    /// Its name.
    pub queue_name: String,
    /// Name of the partition.
    pub partition_name: String,
    /// The group that gave up.
    pub group_name: String,
    /// Offset of the message.
    pub offset: Offset,
    /// Id of the message.
    pub message_id: Uuid,
    /// Transaction id of the message.
    pub transaction_id: String,
    /// Payload as stored.
    pub payload: Vec<u8>,
    /// Whether it is an encryption envelope.
    pub is_encrypted: bool,
    /// Why.
    pub reason: String,
    /// Commit time of the message.
    pub message_created_at: DateTime<Utc>,
    /// Headers of the message, as JSON text.
    pub headers: Option<String>,
}

macro_rules! select_letters {
    ($rest:literal) => {
        concat!(
            "SELECT d.id, d.tenant, d.partition_id, d.queue_id, d.queue_name, d.partition_name, d.group_name, d.transaction_id, d.payload, \
               coalesce(d.is_encrypted, true) AS is_encrypted, d.headers, d.reason, d.retry_count, d.failed_at FROM queen.dead_letters d ",
            $rest
        )
    };
}

/// The ids of a page, with the sizes of their payloads, reasons and names, which are measured before one is fetched from its TOAST table. Letters of a
/// deleted queue are there until they are removed, and not listed.
macro_rules! page_of_letters {
    ($which:literal) => {
        concat!(
            "SELECT l.id, l.failed_at, l.bytes, sum(l.bytes) OVER (ORDER BY l.failed_at DESC, l.id DESC) - l.bytes AS before \
             FROM (SELECT d.id, d.failed_at, octet_length(d.payload)::bigint + octet_length(d.reason) + octet_length(d.transaction_id) \
               + octet_length(d.queue_name) + octet_length(d.partition_name) + octet_length(d.group_name) \
               + coalesce(octet_length(d.headers), 0) AS bytes \
             FROM queen.dead_letters d WHERE ",
            $which,
            " AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL \
              ORDER BY d.failed_at DESC, d.id DESC LIMIT $3 OFFSET $4) l"
        )
    };
}

/// A page, each row of it one probe; and its number of rows and bytes.
macro_rules! list_letters {
    ($which:literal) => {
        (
            concat!(
                "SELECT d.* FROM (",
                page_of_letters!($which),
                ") page CROSS JOIN LATERAL (",
                select_letters!("WHERE d.id = page.id LIMIT 1"),
                ") d WHERE page.before <= $5 ORDER BY page.failed_at DESC, page.id DESC"
            ),
            concat!(
                "SELECT count(*), coalesce(sum(page.bytes) FILTER (WHERE page.before <= $5), 0)::bigint FROM (",
                page_of_letters!($which),
                ") page"
            ),
        )
    };
}

/// The statements of a listing: the page, and its size. Each combination reads a range of its own index in its order; a generic plan
/// cannot tell them apart.
fn listing_of(filter: &LetterFilter) -> (&'static str, &'static str) {
    match (filter.queue, &filter.group) {
        (None, None) => list_letters!("d.tenant = $6 AND $1::int IS NULL AND $2::text IS NULL"),
        (Some(_), None) => list_letters!("d.queue_id = $1 AND d.tenant = $6 AND $2::text IS NULL"),
        (None, Some(_)) => {
            list_letters!("d.tenant = $6 AND $1::int IS NULL AND d.group_name = $2")
        }
        (Some(_), Some(_)) => list_letters!("d.queue_id = $1 AND d.tenant = $6 AND d.group_name = $2"),
    }
}

macro_rules! purge_letters {
    ($which:literal) => {
        concat!(
            "WITH until AS (SELECT coalesce($3, greatest(clock_timestamp(), ( \
                 SELECT failed_at FROM queen.dead_letters WHERE ",
            $which,
            " ORDER BY failed_at DESC LIMIT 1))) AS at), \
             found AS MATERIALIZED ( \
                 SELECT id FROM queen.dead_letters WHERE ",
            $which,
            " AND failed_at <= (SELECT at FROM until) ORDER BY failed_at, id LIMIT $4), \
             doomed AS MATERIALIZED ( \
               SELECT ctid AS place FROM queen.dead_letters WHERE id = ANY (ARRAY(SELECT id FROM found)) \
               ORDER BY id FOR UPDATE), \
             gone AS ( \
               DELETE FROM queen.dead_letters WHERE ctid = ANY (ARRAY(SELECT place FROM doomed)) RETURNING 1) \
             SELECT (SELECT count(*) FROM gone), (SELECT count(*) FROM found) >= $4, (SELECT at FROM until)"
        )
    };
}

impl NewDeadLetter {
    /// Binds the parameters that follow those of the cursor write.
    pub(in crate::store) fn bind<'q>(
        &self,
        query: Query<'q, Postgres, PgArguments>,
    ) -> Query<'q, Postgres, PgArguments> {
        query
            .bind(self.id)
            .bind(self.tenant.0)
            .bind(self.queue.0)
            .bind(self.offset.0)
            .bind(self.group_name.clone())
            .bind(self.queue_name.clone())
            .bind(self.partition_name.clone())
            .bind(self.message_id)
            .bind(self.transaction_id.clone())
            .bind(self.payload.clone())
            .bind(self.reason.clone())
            .bind(self.message_created_at)
            .bind(self.is_encrypted)
            .bind(self.headers.clone())
    }
}

impl Store {
    /// The segment that holds `offset`, or `None` if retention has deleted it. One of more than `bytes_max` payload bytes comes
    /// without its frames.
    pub async fn letter_source(
        &self,
        partition: PartitionId,
        offset: Offset,
        bytes_max: usize,
    ) -> StoreResult<Option<LetterSource>> {
        letter_source(&self.pool, partition, offset, bytes_max).await
    }

    /// The rows that a page of dead letters would have without its byte limit, and the bytes of those within the limit.
    pub async fn measure_dead_letters(&self, filter: &LetterFilter, page: &LetterPage) -> StoreResult<(usize, usize)> {
        let (rows, bytes): (i64, i64) = sqlx::query_as(listing_of(filter).1)
            .bind(filter.queue.map(|queue| queue.0))
            .bind(filter.group.as_deref())
            .bind(page.limit)
            .bind(page.offset)
            .bind(page.bytes_max)
            .bind(filter.tenant.0)
            .fetch_one(&self.pool)
            .timed("listing dead letters")
            .await?;
        Ok((usize::try_from(rows).unwrap_or(0), usize::try_from(bytes).unwrap_or(0)))
    }

    /// One page of dead letters, newest first.
    pub async fn list_dead_letters(&self, filter: &LetterFilter, page: &LetterPage) -> StoreResult<Vec<DeadLetter>> {
        sqlx::query_as(listing_of(filter).0)
            .bind(filter.queue.map(|queue| queue.0))
            .bind(filter.group.as_deref())
            .bind(page.limit)
            .bind(page.offset)
            .bind(page.bytes_max)
            .bind(filter.tenant.0)
            .fetch_all(&self.pool)
            .timed("listing dead letters")
            .await
    }

    /// Payload and header bytes of a dead letter, if it is there.
    pub async fn measure_dead_letter(&self, tenant: TenantId, address: &LetterAddress) -> StoreResult<Option<usize>> {
        let query = match address {
            LetterAddress::Id(id) => {
                sqlx::query_scalar("SELECT octet_length(payload) + coalesce(octet_length(headers), 0) FROM queen.dead_letters WHERE tenant = $1 AND id = $2")
                    .bind(tenant.0)
                    .bind(*id)
            }
            LetterAddress::Message(partition, transaction) => sqlx::query_scalar(
                "SELECT octet_length(payload) + coalesce(octet_length(headers), 0) FROM queen.dead_letters \
                 WHERE tenant = $1 AND partition_id = $2 AND transaction_id = $3 ORDER BY failed_at DESC, id DESC LIMIT 1",
            )
            .bind(tenant.0)
            .bind(partition.0)
            .bind(transaction),
        };
        let bytes: Option<i32> = query.fetch_optional(&self.pool).timed("finding a dead letter").await?;
        Ok(bytes.map(|bytes| usize::try_from(bytes).unwrap_or(0)))
    }

    /// One dead letter, if it is there.
    pub async fn find_dead_letter(&self, tenant: TenantId, address: &LetterAddress) -> StoreResult<Option<DeadLetter>> {
        let query = match address {
            LetterAddress::Id(id) => sqlx::query_as(select_letters!(
                "WHERE d.tenant = $1 AND d.id = $2 \
                   AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL"
            ))
            .bind(tenant.0)
            .bind(*id),
            LetterAddress::Message(partition, transaction) => sqlx::query_as(select_letters!(
                "WHERE d.tenant = $1 AND d.partition_id = $2 AND d.transaction_id = $3 \
                   AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL \
                 ORDER BY d.failed_at DESC, d.id DESC LIMIT 1"
            ))
            .bind(tenant.0)
            .bind(partition.0)
            .bind(transaction),
        };
        query.fetch_optional(&self.pool).timed("finding a dead letter").await
    }

    /// Deletes every dead letter of one message. Answers their queue, if there were any.
    pub async fn delete_dead_letters_of(
        &self,
        tenant: TenantId,
        partition: PartitionId,
        transaction: &str,
    ) -> StoreResult<Option<QueueId>> {
        let queues: Vec<i32> = sqlx::query_scalar(
            "DELETE FROM queen.dead_letters WHERE id = ANY (ARRAY( \
               SELECT id FROM queen.dead_letters WHERE tenant = $1 AND partition_id = $2 \
                 AND transaction_id = $3 ORDER BY id FOR UPDATE)) RETURNING queue_id",
        )
        .bind(tenant.0)
        .bind(partition.0)
        .bind(transaction)
        .fetch_all(&self.pool)
        .timed("deleting dead letters")
        .await?;
        Ok(queues.first().copied().map(QueueId))
    }

    /// Deletes up to `rows_max` of the queue's dead letters, of one group or of all, that were filed at or before an
    /// instant (`None`: now, or when the last was filed if the clock was set back since), oldest first. Answers how many went,
    /// whether there may be more, and the instant. Fewer go than were found where others replay or delete some at the same time.
    pub async fn purge_dead_letters(
        &self,
        queue: QueueId,
        group: Option<&str>,
        until: Option<DateTime<Utc>>,
        rows_max: i64,
    ) -> StoreResult<(i64, bool, DateTime<Utc>)> {
        let sql = match group {
            None => purge_letters!("queue_id = $1 AND $2::text IS NULL"),
            Some(_) => purge_letters!("queue_id = $1 AND group_name = $2"),
        };
        sqlx::query_as(sql)
            .bind(queue.0)
            .bind(group)
            .bind(until)
            .bind(rows_max)
            .fetch_one(&self.pool)
            .timed("deleting dead letters")
            .await
    }
}

impl AppendTx {
    /// Locks those of these dead letters that still exist, in id order, until the flush ends. Comes after the partitions.
    pub async fn lock_dead_letters(&mut self, ids: &[Uuid]) -> StoreResult<Vec<Uuid>> {
        sqlx::query_scalar("SELECT id FROM queen.dead_letters WHERE id = ANY($1) ORDER BY id FOR UPDATE")
            .bind(ids)
            .fetch_all(&mut **self.connection())
            .timed("locking dead letters")
            .await
    }

    /// Deletes dead letters that this flush holds locked: their messages are stored by it.
    pub async fn delete_dead_letters(&mut self, ids: &[Uuid]) -> StoreResult<()> {
        sqlx::query("DELETE FROM queen.dead_letters WHERE id = ANY($1)")
            .bind(ids)
            .execute(&mut **self.connection())
            .timed("deleting dead letters")
            .await?;
        Ok(())
    }
}

/// See [`Store::letter_source`]; inside a caller's transaction if it passes one.
pub(in crate::store) async fn letter_source(
    executor: impl PgExecutor<'_>,
    partition: PartitionId,
    offset: Offset,
    bytes_max: usize,
) -> StoreResult<Option<LetterSource>> {
    sqlx::query_as(
            "SELECT s.base_offset, s.created_at, s.payload_bytes, \
               CASE WHEN s.payload_bytes <= $3 THEN s.frames ELSE ''::bytea END AS frames, q.tenant, q.id AS queue_id, \
               q.name AS queue_name, p.name AS partition_name \
             FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id \
             CROSS JOIN LATERAL (SELECT * FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset <= $2 \
               ORDER BY s.base_offset DESC LIMIT 1) s \
             WHERE p.id = $1 AND p.log_start <= $2 AND s.base_offset + s.message_count > $2",
        )
        .bind(partition.0)
        .bind(offset.0)
        .bind(i64::try_from(bytes_max).unwrap_or(i64::MAX))
        .fetch_optional(executor)
        .timed("reading a message")
        .await
}
