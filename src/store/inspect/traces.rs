//! Events that applications record on message addresses.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// An event to be recorded.
#[derive(Clone, Debug)]
pub struct TraceEvent {
    /// Who records it.
    pub tenant: TenantId,
    /// Partition id as the client has it.
    pub partition: Uuid,
    /// Transaction id of the message.
    pub transaction_id: String,
    /// Consumer group.
    pub group: String,
    /// Free text.
    pub event_type: String,
    /// JSON text.
    pub data: String,
    /// Names that it is to be found by.
    pub names: Vec<String>,
}

/// A recorded trace.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct TraceRow {
    /// Its id.
    pub id: Uuid,
    /// The partition as the client named it.
    pub partition: Uuid,
    /// Transaction id of the message.
    pub transaction_id: String,
    /// Consumer group.
    #[sqlx(rename = "group_name")]
    pub group: String,
    /// Free text.
    pub event_type: String,
    /// Who recorded it.
    #[sqlx(rename = "worker_id")]
    pub worker: String,
    /// JSON text.
    pub data: String,
    /// When it was recorded.
    pub created_at: DateTime<Utc>,
    /// Names that it is found by.
    pub names: Vec<String>,
    /// Its queue, where that still exists and was asked for.
    pub queue_name: Option<String>,
    /// Its partition, likewise.
    pub partition_name: Option<String>,
    /// Whether the requested page has another row after this one.
    pub has_next: bool,
}

/// A name with its traces.
#[derive(Clone, Debug)]
pub struct TraceName {
    /// The name.
    pub name: String,
    /// Traces.
    pub traces: i64,
    /// Distinct transaction ids among them.
    pub messages: i64,
    /// The newest of them.
    pub last_seen: DateTime<Utc>,
}

/// The rows of a query, oldest first, until they have passed `$5` bytes of JSON. The first row is always returned.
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
    /// Records a trace, whose names come sorted and without repetitions.
    /// The counts per name are kept here, so that no listing counts all traces.
    pub async fn record_trace(&self, id: Uuid, worker: &str, trace: &TraceEvent) -> StoreResult<()> {
        sqlx::query(
            "WITH trace AS ( \
               INSERT INTO queen.traces (id, partition, partition_id, transaction_id, group_name, event_type, worker_id, \
                 data, names, tenant) \
               VALUES ($1, $2, $3, $4, $5, $6, $7, $8::json, $9, $10) RETURNING id, tenant, transaction_id, created_at), \
             counted AS ( \
               INSERT INTO queen.trace_totals AS t (tenant, name, trace_count, message_count, last_seen) \
               SELECT trace.tenant, u.name, 1, 1, trace.created_at FROM trace, unnest($9) WITH ORDINALITY AS u (name, ord) \
               ORDER BY u.ord \
               ON CONFLICT (tenant, name) DO UPDATE SET trace_count = t.trace_count + 1, \
                 message_count = t.message_count + CASE WHEN EXISTS ( \
                   SELECT 1 FROM queen.trace_names n WHERE n.tenant = t.tenant AND md5(n.name) = md5(t.name) \
                     AND md5(n.transaction_id) = md5($4)) THEN 0 ELSE 1 END, \
                 last_seen = greatest(t.last_seen, excluded.last_seen)) \
             INSERT INTO queen.trace_names (tenant, name, created_at, trace_id, transaction_id) \
             SELECT trace.tenant, u.name, trace.created_at, trace.id, trace.transaction_id FROM trace, unnest($9) AS u (name)",
        )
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

    /// The traces of one name whose partitions still exist, oldest first, and how many there are.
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
             FROM queen.trace_names n JOIN queen.traces t ON t.id = n.trace_id \
             JOIN queen.log_partitions p ON p.id = t.partition_id JOIN queen.queues q ON q.id = p.queue_id \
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
            "SELECT count(*) FROM queen.trace_names n JOIN queen.traces t ON t.id = n.trace_id \
             JOIN queen.log_partitions p ON p.id = t.partition_id \
             WHERE n.tenant = $2 AND n.name = $1",
        )
        .bind(name)
        .bind(tenant.0)
        .fetch_one(&self.pool)
        .timed("counting traces")
        .await?;
        Ok((rows, total))
    }

    /// Names of traces, the last used first, and how many there are.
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
