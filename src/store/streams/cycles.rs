//! Reads and writes the state of stream queries, inside the transaction that commits a stream worker's results. That
//! transaction must hold the advisory lock of each shard (one query's state for one partition) that it uses.

use std::borrow::Cow;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{StateId, stored_key};
use crate::ids::{PartitionId, TenantId};
use crate::store::error::{StoreResult, Timed, corrupt};
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;
use crate::store::statement::sql_file;

/// Identifies a shard: the state that one stream query keeps for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardName {
    /// The caller's tenant. Queries and partitions of other tenants are not found.
    pub tenant: TenantId,
    pub query: Uuid,
    /// The source partition.
    pub partition: PartitionId,
}

impl ShardName {
    pub fn lock(&self) -> NameLock {
        NameLock::of("stream shard", self.tenant, [&self.query.to_string(), &self.partition.to_string()])
    }
}

/// A version number that is part of the index key of a stream query's state rows for one partition.
///
/// Reading the state scans all rows of one generation, including dead rows that vacuum cannot remove yet. When the
/// updates and deletes outnumber the live rows, the live rows get a new generation. Later reads then skip the dead
/// rows.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Generation {
    /// The generation of the stored state rows, or `None` if there are no rows.
    #[sqlx(rename = "generation")]
    stored: Option<i64>,
    /// The generation that the state rows will have after the next write.
    #[sqlx(rename = "next_generation")]
    next: i64,
}

/// The size of a stream query's state for one partition, with properties of the query and of the source queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ShardRow {
    state_id: Option<i64>,
    /// The consumer group through which the stream query reads its source queue, if one has been recorded.
    pub consumer_group: Option<String>,
    /// The name of the partition's queue, or `None` if the partition does not exist.
    pub queue: Option<String>,
    /// Whether the source queue has encryption enabled.
    pub encrypts: bool,
    /// The number of keys in the query's state for this partition.
    pub keys: i64,
    /// The size in bytes of the query's state for this partition.
    pub bytes: i64,
    /// When a key was last stored in the query's state for this partition.
    pub updated_at: Option<DateTime<Utc>>,
    #[sqlx(flatten)]
    pub generation: Generation,
    /// The size in bytes of each key passed to [`AppendTx::read_shards`], or 0 for a key that does not exist.
    pub sizes: Vec<i32>,
}

impl ShardRow {
    /// The id of the query's state, or `None` if the query does not exist.
    pub fn state(&self) -> Option<StateId> {
        self.state_id.map(StateId)
    }
}

/// One value of a stream query's state, in its stored form.
#[derive(Clone, Debug)]
pub struct StoredValue<'a> {
    /// JSON text, or its encrypted form.
    pub text: Cow<'a, str>,
    pub is_encrypted: bool,
    /// The size in bytes that is charged for this value against the size limit of the stream state.
    pub bytes: i32,
    /// The JSON field `windowEnd` of the value, kept in its own column so that SQL can filter on it.
    pub window_end: Option<f64>,
}

/// The changes to one stream query's state for one partition.
#[derive(Debug)]
pub struct ShardWrite<'a> {
    pub state: StateId,
    pub partition: PartitionId,
    /// The partition's id as clients see it.
    pub wire_id: Uuid,
    /// The generation of the state rows, as returned by [`AppendTx::read_shards`].
    pub generation: Generation,
    /// The number of keys in the partition's state after the write.
    pub keys: i64,
    /// The size in bytes of the partition's state after the write.
    pub bytes: i64,
    /// When a key was last stored before this write. A write that only deletes keys keeps this time.
    pub updated_at: Option<DateTime<Utc>>,
    /// Keys to store.
    pub stored: Vec<(&'a str, &'a StoredValue<'a>)>,
    /// Keys to delete. None of them is in `stored`.
    pub deleted: Vec<&'a str>,
}

const MOVE_KEYS: &str = "UPDATE queen.stream_state k SET generation = u.next \
     FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[]) AS u (partition_id, state_id, generation, next) \
     WHERE k.partition_id = ANY (ARRAY[u.partition_id]) AND k.state_id = u.state_id AND k.generation = u.generation";

impl AppendTx {
    /// Reads the size of each shard (one stream query's state for one partition), and of the keys listed with it. The
    /// results are in the order of `shards`.
    pub async fn read_shards(&mut self, shards: &[(ShardName, Vec<&str>)]) -> StoreResult<Vec<ShardRow>> {
        let (mut keys, mut firsts, mut lasts) = (Vec::new(), Vec::new(), Vec::new());
        for (_, named) in shards {
            firsts.push(keys.len() as i32 + 1);
            keys.extend(named.iter().map(|key| stored_key(key)));
            lasts.push(keys.len() as i32);
        }
        let rows: Vec<ShardRow> = sqlx::query_as(sql_file!("read_shards"))
            .bind(shards.iter().map(|(shard, _)| shard.tenant.0).collect::<Vec<_>>())
            .bind(shards.iter().map(|(shard, _)| shard.query).collect::<Vec<_>>())
            .bind(shards.iter().map(|(shard, _)| shard.partition.0).collect::<Vec<_>>())
            .bind(firsts)
            .bind(lasts)
            .bind(keys.iter().map(|key| &**key).collect::<Vec<&str>>())
            .bind(self.has_old_versions)
            .fetch_all(&mut *self.tx)
            .timed("reading stream shards")
            .await?;
        if !rows.iter().map(|row| row.sizes.len()).eq(shards.iter().map(|(_, named)| named.len())) {
            return Err(corrupt("stream_shards", format!("{} rows for {} shards", rows.len(), shards.len())));
        }
        Ok(rows)
    }

    /// Stores and deletes stream state keys, and updates the totals per query and partition.
    pub async fn write_shards(&mut self, shards: &[ShardWrite<'_>]) -> StoreResult<()> {
        self.move_keys(shards).await?;
        let (mut deleted, mut stored) = (Vec::new(), Vec::new());
        for (shard, nth) in shards.iter().zip(1i32..) {
            deleted.extend(shard.deleted.iter().map(|key| (nth, stored_key(key))));
            stored.extend(shard.stored.iter().map(|(key, value)| (nth, stored_key(key), *value)));
        }
        sqlx::query(sql_file!("write_shards"))
            .bind(shards.iter().map(|shard| shard.partition.0).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| shard.state.0).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| shard.generation.next).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| shard.wire_id).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| shard.keys).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| shard.bytes).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| shard.updated_at.filter(|_| shard.stored.is_empty())).collect::<Vec<_>>())
            .bind(shards.iter().map(|shard| (shard.stored.len() + shard.deleted.len()) as i64).collect::<Vec<_>>())
            .bind(deleted.iter().map(|(nth, _)| *nth).collect::<Vec<_>>())
            .bind(deleted.iter().map(|(_, key)| &**key).collect::<Vec<&str>>())
            .bind(stored.iter().map(|(nth, ..)| *nth).collect::<Vec<_>>())
            .bind(stored.iter().map(|(_, key, _)| &**key).collect::<Vec<&str>>())
            .bind(stored.iter().map(|(.., value)| &*value.text).collect::<Vec<&str>>())
            .bind(stored.iter().map(|(.., value)| value.is_encrypted).collect::<Vec<_>>())
            .bind(stored.iter().map(|(.., value)| value.bytes).collect::<Vec<_>>())
            .bind(stored.iter().map(|(.., value)| value.window_end).collect::<Vec<_>>())
            .bind(self.has_old_versions)
            .execute(&mut *self.tx)
            .timed("writing stream state")
            .await
            .map(drop)
    }

    /// Gives the state rows a new [`Generation`] in each shard that is due for one, so that later reads skip dead rows.
    async fn move_keys(&mut self, shards: &[ShardWrite<'_>]) -> StoreResult<()> {
        let is_moving =
            |shard: &&ShardWrite<'_>| shard.generation.stored.is_some_and(|stored| stored != shard.generation.next);
        let moving: Vec<_> = shards.iter().filter(is_moving).collect();
        if moving.is_empty() {
            return Ok(());
        }
        sqlx::query(MOVE_KEYS)
            .bind(moving.iter().map(|shard| shard.partition.0).collect::<Vec<_>>())
            .bind(moving.iter().map(|shard| shard.state.0).collect::<Vec<_>>())
            .bind(moving.iter().map(|shard| shard.generation.stored).collect::<Vec<_>>())
            .bind(moving.iter().map(|shard| shard.generation.next).collect::<Vec<_>>())
            .execute(&mut *self.tx)
            .timed("writing stream state")
            .await
            .map(drop)
    }

    /// Records a stream query's consumer group. Does nothing if the query's row is locked, because the stream worker's
    /// next commit tries again.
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
