//! Traces: events that applications record about a message, which they identify by partition and transaction id.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// An event that an application reports about a message, to be stored in `queen.traces`.
#[derive(Clone, Debug)]
pub struct TraceEvent {
    pub tenant: TenantId,
    /// The partition id as clients see it.
    pub partition: Uuid,
    pub transaction_id: String,
    pub group: String,
    /// Free text that the application chooses.
    pub event_type: String,
    /// The application's data, as JSON.
    pub data: String,
    /// The names under which the trace can be looked up.
    pub names: Vec<String>,
}

/// An event that an application reported about a message, as read from `queen.traces`.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct TraceRow {
    pub id: Uuid,
    /// The partition id as the client sent it.
    pub partition: Uuid,
    pub transaction_id: String,
    #[sqlx(rename = "group_name")]
    pub group: String,
    /// Free text that the application chooses.
    pub event_type: String,
    /// The worker that recorded the trace.
    #[sqlx(rename = "worker_id")]
    pub worker: String,
    /// The application's data, as JSON.
    pub data: String,
    pub created_at: DateTime<Utc>,
    /// The names under which the trace can be looked up.
    pub names: Vec<String>,
    /// The name of the message's queue. Only [`Store::traces_named`] fills in this field and `partition_name`.
    pub queue_name: Option<String>,
    pub partition_name: Option<String>,
    /// Whether more rows match after this one. They may have been left out to limit the size of the response.
    pub has_next: bool,
}

/// The totals of the traces with one name.
#[derive(Clone, Debug)]
pub struct TraceName {
    pub name: String,
    pub traces: i64,
    /// The number of distinct transaction ids among the traces.
    pub messages: i64,
    /// When the newest trace was recorded.
    pub last_seen: DateTime<Utc>,
}

/// Returns the rows of the query `$rows`, oldest first, until their JSON exceeds `$5` bytes. The first row is always
/// returned.
macro_rules! within_bytes {
    ($rows:literal) => {
        concat!(
            "SELECT * FROM (SELECT l.*, lead(true, 1, false) OVER by_age AS has_next, \
               coalesce(sum(octet_length(to_json(l)::text)) \
                 OVER (by_age ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING), 0) AS before \
             FROM (",
            $rows,
            ") l WINDOW by_age AS (ORDER BY l.created_at, l.id)) page WHERE page.before <= $5 ORDER BY page.created_at, page.id"
        )
    };
}

impl Store {
    /// Stores a trace event, and updates the counters for each of its names so that listings need not count rows.
    /// `trace.names` must be sorted and free of duplicates.
    pub async fn record_trace(&self, id: Uuid, worker: &str, trace: &TraceEvent) -> StoreResult<()> {
        sqlx::query(sql_file!("record_trace"))
            .bind(id)
            .bind(trace.partition)
            .bind(self.ids().partition_of(trace.partition).map(|id| id.0))
            .bind(&trace.transaction_id)
            .bind(&trace.group)
            .bind(&trace.event_type)
            .bind(worker)
            .bind(&trace.data)
            .bind(&trace.names)
            .bind(trace.tenant.0)
            .execute(&self.pool)
            .timed("recording a trace")
            .await?;
        Ok(())
    }

    /// The traces of one message, oldest first.
    pub async fn traces_of(
        &self,
        tenant: TenantId,
        partition: Uuid,
        transaction: &str,
        limit: i64,
        bytes_max: i64,
    ) -> StoreResult<Vec<TraceRow>> {
        sqlx::query_as(within_bytes!(
            "SELECT id, partition, transaction_id, group_name, event_type, worker_id, data::text AS data, created_at, names, \
               NULL::text AS queue_name, NULL::text AS partition_name FROM queen.traces \
             WHERE partition = $1 AND transaction_id = $2 AND tenant = $4 \
             ORDER BY created_at, id LIMIT $3"
        ))
        .bind(partition)
        .bind(transaction)
        .bind(limit)
        .bind(tenant.0)
        .bind(bytes_max)
        .fetch_all(&self.pool)
        .timed("listing traces")
        .await
    }

    /// Reads one page of the traces with this name, oldest first, and their total number. Traces of deleted partitions
    /// are left out.
    pub async fn traces_named(
        &self,
        tenant: TenantId,
        name: &str,
        limit: i64,
        offset: i64,
        bytes_max: i64,
    ) -> StoreResult<(Vec<TraceRow>, i64)> {
        let rows = sqlx::query_as(within_bytes!(
            "SELECT t.id, t.partition, t.transaction_id, t.group_name, t.event_type, t.worker_id, t.data::text AS data, \
               t.created_at, t.names, q.name AS queue_name, p.name AS partition_name \
             FROM queen.trace_names n JOIN queen.traces t ON t.id = ANY (ARRAY[n.trace_id]) \
             JOIN queen.log_partitions p ON p.id = ANY (ARRAY[t.partition_id]) JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id]) \
             WHERE n.tenant = $4 AND n.name = $1 ORDER BY n.created_at, n.trace_id LIMIT $2 OFFSET $3"
        ))
        .bind(name)
        .bind(limit)
        .bind(offset)
        .bind(tenant.0)
        .bind(bytes_max)
        .fetch_all(&self.pool)
        .timed("listing traces")
        .await?;
        let total = sqlx::query_scalar(
            "SELECT count(*) FROM queen.trace_names n JOIN queen.traces t ON t.id = ANY (ARRAY[n.trace_id]) \
             JOIN queen.log_partitions p ON p.id = ANY (ARRAY[t.partition_id]) \
             WHERE n.tenant = $2 AND n.name = $1",
        )
        .bind(name)
        .bind(tenant.0)
        .fetch_one(&self.pool)
        .timed("counting traces")
        .await?;
        Ok((rows, total))
    }

    /// Reads one page of trace names, most recently used first, and the total number of names.
    pub async fn trace_names(&self, tenant: TenantId, limit: i64, offset: i64) -> StoreResult<(Vec<TraceName>, i64)> {
        let rows: Vec<(String, i64, i64, DateTime<Utc>)> = sqlx::query_as(
            "SELECT name, trace_count, message_count, last_seen FROM queen.trace_totals \
             WHERE tenant = $3 ORDER BY last_seen DESC, name LIMIT $1 OFFSET $2",
        )
        .bind(limit)
        .bind(offset)
        .bind(tenant.0)
        .fetch_all(&self.pool)
        .timed("listing trace names")
        .await?;
        let total = sqlx::query_scalar("SELECT count(*) FROM queen.trace_totals WHERE tenant = $1")
            .bind(tenant.0)
            .fetch_one(&self.pool)
            .timed("counting traces")
            .await?;
        let name = |(name, traces, messages, last_seen)| TraceName { name, traces, messages, last_seen };
        Ok((rows.into_iter().map(name).collect(), total))
    }
}
