//! What a transaction flush reads and writes for stream cycles. The flush holds the advisory lock of every shard.

use std::borrow::Cow;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{StateId, stored_key};
use crate::ids::{PartitionId, TenantId};
use crate::store::catalog::queues::corrupt;
use crate::store::error::{StoreResult, Timed};
use crate::store::kv::lock_of;
use crate::store::messages::segments::AppendTx;
use crate::store::newest;

/// A shard as a request names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardName {
    /// The caller's tenant. Queries and partitions of other tenants are not found.
    pub tenant: TenantId,
    /// The query.
    pub query: Uuid,
    /// The source partition.
    pub partition: PartitionId,
}

impl ShardName {
    /// The number of its advisory lock.
    pub fn lock(&self) -> i64 {
        lock_of("stream shard", self.tenant, [&self.query.to_string(), &self.partition.to_string()])
    }
}

/// What is stored about a shard.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ShardRow {
    state_id: Option<i64>,
    /// The consumer group that is recorded for the query.
    pub consumer_group: Option<String>,
    /// The queue of the partition; `None` if there is no such partition.
    pub queue: Option<String>,
    /// Whether that queue is encrypted.
    pub encrypts: bool,
    /// Keys in the shard.
    pub keys: i64,
    /// Size of the shard.
    pub bytes: i64,
    /// When a key was last stored in the shard.
    pub updated_at: Option<DateTime<Utc>>,
    /// The size of each key that was asked for, or 0 if it does not exist.
    pub sizes: Vec<i32>,
}

impl ShardRow {
    /// The state of the query; `None` if there is no such query.
    pub fn state(&self) -> Option<StateId> {
        self.state_id.map(StateId)
    }
}

/// A value as it is stored.
#[derive(Clone, Debug)]
pub struct StoredValue<'a> {
    /// JSON text, or its encrypted form.
    pub text: Cow<'a, str>,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
    /// What the row counts against the size limit.
    pub bytes: i32,
    /// The value's field `windowEnd`.
    pub window_end: Option<f64>,
}

/// The changes to one shard.
#[derive(Debug)]
pub struct ShardWrite<'a> {
    /// The state of its query.
    pub state: StateId,
    /// Its partition.
    pub partition: PartitionId,
    /// The partition's id as clients see it.
    pub wire_id: Uuid,
    /// Keys in the shard afterwards.
    pub keys: i64,
    /// Size of the shard afterwards.
    pub bytes: i64,
    /// When a key was last stored. It stays as it is if keys are only deleted.
    pub updated_at: Option<DateTime<Utc>>,
    /// Keys to store.
    pub stored: Vec<(&'a str, &'a StoredValue<'a>)>,
    /// Keys to delete. None of them is in `stored`.
    pub deleted: Vec<&'a str>,
}

const READ_SHARDS: &str = concat!(
    "SELECT s.state_id, s.consumer_group, q.name AS queue, coalesce(q.encryption_enabled, false) AS encrypts, \
       coalesce(t.keys, 0) AS keys, coalesce(t.bytes, 0) AS bytes, t.updated_at, \
       ARRAY(SELECT coalesce((SELECT bytes FROM queen.stream_state \
           WHERE partition_id = u.partition_id AND state_id = s.state_id AND key = named.key), 0) \
         FROM unnest(($6::text[])[u.first_key:u.last_key]) AS named (key)) AS sizes \
     FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::int[], $5::int[]) WITH ORDINALITY \
       AS u (tenant, query_id, partition_id, first_key, last_key, ord) \
     LEFT JOIN LATERAL (SELECT tenant, state_id, consumer_group FROM queen.stream_queries WHERE id = u.query_id OFFSET 0) s \
       ON s.tenant = u.tenant \
     LEFT JOIN LATERAL (SELECT tenant, name, encryption_enabled FROM queen.queues \
       WHERE id = (SELECT queue_id FROM queen.log_partitions WHERE",
    newest!("id", "u.partition_id"),
    ") OFFSET 0) q ON q.tenant = u.tenant \
     LEFT JOIN LATERAL (SELECT keys, bytes, updated_at FROM queen.stream_shards WHERE partition_id = u.partition_id AND",
    newest!("state_id", "s.state_id"),
    ") t ON true ORDER BY u.ord"
);

const WRITE_SHARDS: &str = "WITH deleted AS ( \
       DELETE FROM queen.stream_state k USING unnest($1::bigint[], $2::bigint[], $3::text[]) AS u (partition_id, state_id, key) \
       WHERE k.partition_id = ANY (ARRAY[u.partition_id]) AND k.state_id = u.state_id AND k.key = u.key), \
     stored AS ( \
       INSERT INTO queen.stream_state (partition_id, state_id, key, value, is_encrypted, bytes, window_end, updated_at) \
       SELECT unnest($4::bigint[]), unnest($5::bigint[]), unnest($6::text[]), unnest($7::text[]), unnest($8::boolean[]), \
         unnest($9::int[]), unnest($10::float8[]), statement_timestamp() \
       ON CONFLICT (partition_id, state_id, key) DO UPDATE SET value = excluded.value, is_encrypted = excluded.is_encrypted, \
         bytes = excluded.bytes, window_end = excluded.window_end, updated_at = excluded.updated_at), \
     emptied AS ( \
       DELETE FROM queen.stream_shards t USING unnest($11::bigint[], $12::bigint[]) AS u (partition_id, state_id) \
       WHERE t.partition_id = ANY (ARRAY[u.partition_id]) AND t.state_id = ANY (ARRAY[u.state_id])) \
     INSERT INTO queen.stream_shards (partition_id, state_id, wire_id, keys, bytes, updated_at) \
     SELECT partition_id, state_id, wire_id, keys, bytes, coalesce(updated_at, statement_timestamp()) \
     FROM unnest($13::bigint[], $14::bigint[], $15::uuid[], $16::bigint[], $17::bigint[], $18::timestamptz[]) \
       AS u (partition_id, state_id, wire_id, keys, bytes, updated_at) \
     ON CONFLICT (partition_id, state_id) DO UPDATE SET keys = excluded.keys, bytes = excluded.bytes, updated_at = excluded.updated_at";

impl AppendTx {
    /// Reads shards, each with the sizes of some of its keys. Returns one row per shard, in order.
    pub async fn read_shards(&mut self, shards: &[(ShardName, Vec<&str>)]) -> StoreResult<Vec<ShardRow>> {
        let (mut keys, mut firsts, mut lasts) = (Vec::new(), Vec::new(), Vec::new());
        for (_, named) in shards {
            firsts.push(keys.len() as i32 + 1);
            keys.extend(named.iter().map(|key| stored_key(key)));
            lasts.push(keys.len() as i32);
        }
        let rows: Vec<ShardRow> = sqlx::query_as(READ_SHARDS)
            .bind(shards.iter().map(|(shard, _)| shard.tenant.0).collect::<Vec<_>>())
            .bind(shards.iter().map(|(shard, _)| shard.query).collect::<Vec<_>>())
            .bind(shards.iter().map(|(shard, _)| shard.partition.0).collect::<Vec<_>>())
            .bind(firsts)
            .bind(lasts)
            .bind(keys.iter().map(|key| &**key).collect::<Vec<&str>>())
            .fetch_all(&mut *self.tx)
            .timed("reading stream shards")
            .await?;
        if !rows.iter().map(|row| row.sizes.len()).eq(shards.iter().map(|(_, named)| named.len())) {
            return Err(corrupt("stream_shards", format!("{} rows for {} shards", rows.len(), shards.len())));
        }
        Ok(rows)
    }

    /// Writes the keys and the totals of shards.
    pub async fn write_shards(&mut self, shards: &[ShardWrite<'_>]) -> StoreResult<()> {
        let deleted: Vec<_> =
            shards.iter().flat_map(|shard| shard.deleted.iter().map(move |key| (shard, stored_key(key)))).collect();
        let stored: Vec<_> = shards
            .iter()
            .flat_map(|shard| shard.stored.iter().map(move |(key, value)| (shard, stored_key(key), *value)))
            .collect();
        let (emptied, kept): (Vec<_>, Vec<_>) = shards.iter().partition(|shard| shard.keys == 0);
        sqlx::query(WRITE_SHARDS)
            .bind(deleted.iter().map(|(shard, _)| shard.partition.0).collect::<Vec<_>>())
            .bind(deleted.iter().map(|(shard, _)| shard.state.0).collect::<Vec<_>>())
            .bind(deleted.iter().map(|(_, key)| &**key).collect::<Vec<&str>>())
            .bind(stored.iter().map(|(shard, ..)| shard.partition.0).collect::<Vec<_>>())
            .bind(stored.iter().map(|(shard, ..)| shard.state.0).collect::<Vec<_>>())
            .bind(stored.iter().map(|(_, key, _)| &**key).collect::<Vec<&str>>())
            .bind(stored.iter().map(|(.., value)| &*value.text).collect::<Vec<&str>>())
            .bind(stored.iter().map(|(.., value)| value.is_encrypted).collect::<Vec<_>>())
            .bind(stored.iter().map(|(.., value)| value.bytes).collect::<Vec<_>>())
            .bind(stored.iter().map(|(.., value)| value.window_end).collect::<Vec<_>>())
            .bind(emptied.iter().map(|shard| shard.partition.0).collect::<Vec<_>>())
            .bind(emptied.iter().map(|shard| shard.state.0).collect::<Vec<_>>())
            .bind(kept.iter().map(|shard| shard.partition.0).collect::<Vec<_>>())
            .bind(kept.iter().map(|shard| shard.state.0).collect::<Vec<_>>())
            .bind(kept.iter().map(|shard| shard.wire_id).collect::<Vec<_>>())
            .bind(kept.iter().map(|shard| shard.keys).collect::<Vec<_>>())
            .bind(kept.iter().map(|shard| shard.bytes).collect::<Vec<_>>())
            .bind(kept.iter().map(|shard| shard.updated_at.filter(|_| shard.stored.is_empty())).collect::<Vec<_>>())
            .execute(&mut *self.tx)
            .timed("writing stream state")
            .await
            .map(drop)
    }

    /// Records the consumer group of a query, unless the query's row is locked. The next cycle then records it.
    pub async fn record_query_group(&mut self, query: Uuid, group: &str) -> StoreResult<()> {
        sqlx::query(
            "UPDATE queen.stream_queries SET consumer_group = $2 \
             WHERE id = (SELECT id FROM queen.stream_queries WHERE id = $1 FOR NO KEY UPDATE SKIP LOCKED)",
        )
        .bind(query)
        .bind(group)
        .execute(&mut *self.tx)
        .timed("writing stream state")
        .await
        .map(drop)
    }
}
