//! A read-only snapshot of a tenant's data, whose rows are streamed.
//!
//! A snapshot has a connection of its own. It can last for hours, and dropping it must end its statement without
//! reading the rest.

use std::time::Duration;

use chrono::{DateTime, Utc};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use sqlx::{AssertSqlSafe, Executor, PgConnection};
use tokio::time::timeout;

use super::digests::Filter;
use super::kinds::Kind;
use super::log::Span;
use super::statements::{PARTITION_OF, PARTITIONS, QUEUE_OF, QUEUES};
use super::{READING, STATEMENT_MAX};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{During, StoreError, StoreResult, Timed};

/// Begins an export's transaction. The timeouts are long, because a slow client makes the broker pause its reads.
const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL statement_timeout = 0; \
     SET LOCAL idle_in_transaction_session_timeout = '15min'; SET LOCAL tcp_user_timeout = '15min'; \
     SET LOCAL max_parallel_workers_per_gather = 0";

/// An exported record. The fields are its JSON without the payload, the payload, whether the payload is encrypted, and
/// the name of the queue for which it was encrypted.
pub type Record = (String, Option<Vec<u8>>, bool, String);

/// An exported segment, or only its deduplication hashes if retention has deleted the segment.
#[derive(Debug, sqlx::FromRow)]
pub struct LogRow {
    pub queue: String,
    pub partition: String,
    /// Whether a tenant move must send the whole partition again, because the copy in the target cell no longer matches
    /// it.
    pub has_diverged: bool,
    /// The first offset that is wanted from the partition.
    pub first: i64,
    /// The last offset that is wanted from the partition.
    pub last: i64,
    /// The offset of the first message in this row.
    pub base_offset: i64,
    /// When the messages were committed.
    pub created_at: DateTime<Utc>,
    pub message_count: i32,
    /// The segment's uncompressed size, or `None` if this row holds only deduplication hashes.
    pub payload_bytes: Option<i32>,
    /// The segment's encoded messages, or its deduplication hashes if the segment has been deleted.
    pub bytes: Vec<u8>,
}

/// A read-only transaction on its own connection, from which an export reads.
#[derive(Debug)]
pub struct Snapshot {
    connection: PgConnection,
    tenant: TenantId,
    queue: Option<String>,
    /// The timeout of the statements that read only a few rows.
    response_timeout: Duration,
}

/// Limits the wait for a response. The connection is outside the pools, so their timeouts do not apply.
async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, sqlx::Error>>) -> StoreResult<T> {
    timeout(limit, call.timed(READING)).await.unwrap_or_else(|_| Err(StoreError::no_response(READING)))
}

impl Store {
    /// Opens a snapshot of a tenant, or of one of its queues.
    pub async fn snapshot(&self, tenant: TenantId, queue: Option<&str>) -> StoreResult<Snapshot> {
        let connector = self.pool.connector().clone().for_long_statements();
        let response_timeout = self.statement_max();
        let mut connection = connector.connect(response_timeout).timed(READING).await?;
        within(response_timeout, connection.execute(BEGIN)).await?;
        Ok(Snapshot { connection, tenant, queue: queue.map(str::to_owned), response_timeout })
    }
}

impl Snapshot {
    /// Replaces the snapshot with a current one.
    pub async fn renew(&mut self) -> StoreResult<()> {
        within(self.response_timeout, self.connection.execute("ROLLBACK")).await?;
        within(self.response_timeout, self.connection.execute(BEGIN)).await.map(drop)
    }

    /// Returns whether the queue to export exists, and whether any dead letters are still waiting to be stored.
    ///
    /// A queue also counts as existing if a timer or a message from the SQL function `queen.push` will create it. Dead
    /// letters wait when the SQL function `queen.ack` has recorded them and no broker has stored them yet.
    pub async fn state(&mut self) -> StoreResult<(bool, bool)> {
        let sql = "SELECT $2::text IS NULL OR EXISTS (SELECT FROM queen.queues WHERE tenant = $1 AND name = $2) \
               OR EXISTS (SELECT FROM queen.timers WHERE tenant = $1 AND queue = $2) \
               OR EXISTS (SELECT FROM queen.staged_timers WHERE tenant = $1 AND queue = $2) \
               OR EXISTS (SELECT FROM queen.staged_messages WHERE tenant = $1 AND queue = $2), \
             EXISTS (SELECT FROM queen.staged_letters WHERE tenant = $1 AND ($2 IS NULL OR queue_name = $2))";
        let query = sqlx::query_as(sql).bind(self.tenant.0).bind(&self.queue);
        within(self.response_timeout, query.fetch_one(&mut self.connection)).await
    }

    /// Streams the records of type `kind` that match `filter`.
    pub fn records<'a>(&'a mut self, kind: &Kind, filter: Filter<'a>) -> BoxStream<'a, StoreResult<Record>> {
        let query = sqlx::query_as(AssertSqlSafe(kind.read(filter))).bind(self.tenant.0).bind(self.queue.clone());
        let rows = query.bind(filter.bitmap()).bind(filter.names()).fetch(&mut self.connection);
        rows.map(|row| row.during(READING)).boxed()
    }

    /// Returns a hash of the key of each record of type `kind` that matches `filter`.
    pub async fn keys(&mut self, kind: &Kind, filter: Filter<'_>) -> StoreResult<Vec<i64>> {
        let query = sqlx::query_scalar(AssertSqlSafe(kind.read_keys(filter))).bind(self.tenant.0).bind(&self.queue);
        within(STATEMENT_MAX, query.bind(filter.bitmap()).bind(filter.names()).fetch_one(&mut self.connection)).await
    }

    /// Streams all segments and hashes in the snapshot.
    pub fn log(&mut self) -> BoxStream<'_, StoreResult<LogRow>> {
        let sql = format!(
            "SELECT q.name AS queue, p.name AS partition, w.*, l.* FROM {QUEUES}, {PARTITIONS}, \
               LATERAL (SELECT false AS has_diverged, least(p.log_start, p.txns_start) AS first, p.last_offset AS last) w, \
               queen.log_between(p.id, p.log_start, w.first, w.last) l"
        );
        let query = sqlx::query_as(AssertSqlSafe(sql)).bind(self.tenant.0).bind(self.queue.clone());
        query.fetch(&mut self.connection).map(|row| row.during(READING)).boxed()
    }

    /// Streams the segments and deduplication hashes in the offset ranges `spans`. A partition that was deleted and
    /// recreated since its range was computed is left out.
    pub fn spans<'a>(&'a mut self, spans: &'a [Span]) -> BoxStream<'a, StoreResult<LogRow>> {
        let sql = format!(
            "SELECT r.queue, r.partition, w.*, l.* \
             FROM unnest($2::text[], $3::text[], $4::bigint[], $5::bigint[], $6::bigint[], $7::bigint[]) \
               AS r (queue, partition, created, first, last, previous), {QUEUE_OF}, {PARTITION_OF}, \
               LATERAL (SELECT CASE WHEN r.previous IS NULL THEN false \
                   ELSE coalesce((SELECT * FROM queen.commit_micros(p.id, r.first - 1)) <> r.previous, false) END AS has_diverged \
                 WHERE (extract(epoch FROM coalesce(p.created_at, p.last_write_at)) * 1000000)::bigint = r.created OFFSET 0) d, \
               LATERAL (SELECT d.has_diverged, greatest(least(p.log_start, p.txns_start), \
                 CASE WHEN NOT d.has_diverged THEN r.first END) AS first, least(r.last, p.last_offset) AS last) w, \
               queen.log_between(p.id, p.log_start, w.first, w.last) l"
        );
        let numbers = |field: fn(&Span) -> Option<i64>| spans.iter().map(field).collect::<Vec<_>>();
        sqlx::query_as(AssertSqlSafe(sql))
            .bind(self.tenant.0)
            .bind(spans.iter().map(|span| span.queue.as_str()).collect::<Vec<_>>())
            .bind(spans.iter().map(|span| span.partition.as_str()).collect::<Vec<_>>())
            .bind(numbers(|span| Some(span.created)))
            .bind(numbers(|span| Some(span.first)))
            .bind(numbers(|span| Some(span.last)))
            .bind(numbers(|span| span.previous))
            .fetch(&mut self.connection)
            .map(|row| row.during(READING))
            .boxed()
    }

    /// Closes the connection cleanly. Merely dropping it would leave an error in PostgreSQL's log.
    pub async fn close(self) -> StoreResult<()> {
        sqlx::Connection::close(self.connection).timed(READING).await
    }
}
