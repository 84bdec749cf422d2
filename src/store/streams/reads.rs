//! Reading stream state. Nothing here takes a lock.

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{original_key, stored_key};
use crate::ids::{PartitionId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// Selects keys from a stream query's state for one partition. A key must match every condition.
#[derive(Clone, Debug, Default)]
pub struct StateFilter {
    /// The keys to read. Empty selects all keys.
    pub keys: Vec<String>,
    /// A prefix that the keys must have.
    pub prefix: String,
    /// If set, selects only the values whose field `windowEnd` is a number no greater than this.
    pub ripe_at: Option<f64>,
}

/// One key and value of a stream query's state.
#[derive(Clone, Debug)]
pub struct StateRow {
    pub key: String,
    /// The value as JSON, or its encrypted form.
    pub value: String,
    pub updated_at: DateTime<Utc>,
    /// If the value is encrypted, the name of the queue that it was encrypted for.
    pub encrypted_for: Option<String>,
}

/// A partition for which a stream query stores state.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ListedShard {
    /// The partition's id as clients see it.
    pub wire_id: Uuid,
    pub partition: String,
    pub queue: String,
    /// When a key was last stored.
    pub updated_at: DateTime<Utc>,
}

impl Store {
    /// Reads a stream query's state for one partition, in key order. `None` if the tenant has no such partition.
    pub async fn read_state(
        &self,
        tenant: TenantId,
        query: Uuid,
        partition: PartitionId,
        filter: &StateFilter,
    ) -> StoreResult<Option<Vec<StateRow>>> {
        type Found = (Option<String>, Option<String>, Option<DateTime<Utc>>, Option<String>);
        let read = sqlx::query_as::<_, Found>(sql_file!("read_state"))
            .bind(tenant.0)
            .bind(query)
            .bind(partition.0)
            .bind(stored_key(&filter.prefix).into_owned())
            .bind(filter.ripe_at)
            .bind(filter.keys.iter().map(|key| stored_key(key).into_owned()).collect::<Vec<_>>());
        let found = read.fetch_all(&self.pool).timed("reading stream state").await?;
        if found.is_empty() {
            return Ok(None);
        }
        let row = |(key, value, updated_at, encrypted_for): Found| {
            Some(StateRow { key: original_key(key?), value: value?, updated_at: updated_at?, encrypted_for })
        };
        let mut rows: Vec<StateRow> = found.into_iter().filter_map(row).collect();
        rows.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok(Some(rows))
    }

    /// Lists up to `limit` partitions for which a stream query has state, in id order after `after`. With
    /// `untouched_ms`, it lists only partitions in which no key was stored for that long. A time that a wrong
    /// clock has put that far in the future counts too.
    pub async fn list_shards(
        &self,
        tenant: TenantId,
        query: Uuid,
        after: Uuid,
        untouched_ms: Option<f64>,
        limit: i64,
    ) -> StoreResult<Vec<ListedShard>> {
        sqlx::query_as(
            "SELECT t.wire_id, p.name AS partition, q.name AS queue, t.updated_at FROM queen.stream_shards t \
             CROSS JOIN queen.partition_by_id(t.partition_id) p CROSS JOIN LATERAL (SELECT name FROM queen.queues WHERE id = p.queue_id OFFSET 0) q \
             WHERE queen.index_key(t.state_id) = (SELECT CASE WHEN tenant = $1 THEN state_id END FROM queen.stream_queries WHERE id = $2) \
               AND queen.index_key(t.wire_id) > $3 \
               AND ($4::float8 IS NULL OR abs(date_part('epoch', statement_timestamp() - t.updated_at)) * 1000 >= $4) \
             ORDER BY queen.index_key(t.wire_id) LIMIT $5",
        )
        .bind(tenant.0)
        .bind(query)
        .bind(after)
        .bind(untouched_ms)
        .bind(limit)
        .fetch_all(&self.pool)
        .timed("listing stream partitions")
        .await
    }
}
