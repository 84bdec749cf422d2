//! Partition rows: made with their first messages, and locked by pushes.

use std::collections::HashMap;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use sqlx::Row;
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, QueueId};
use crate::store::catalog::new_rows::insert_partitions;
use crate::store::error::{During, StoreError, StoreResult, Timed};
use crate::store::retention::age_lists::LIST_MAX;
use crate::store::{Connection, Store, newest};

/// Names one partition before its key is known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionKey {
    /// The queue.
    pub queue: QueueId,
    /// The partition's name inside the queue.
    pub name: String,
}

/// A partition whose row this transaction holds locked, or is about to make.
#[derive(Clone, Debug)]
pub struct LockedPartition {
    /// Key of the row.
    pub id: PartitionId,
    /// What it was asked for as.
    pub key: PartitionKey,
    /// Last allocated offset, [`Offset::NONE`] before the first message.
    pub last_offset: Offset,
    /// Whether retention knows of its segments and of its hashes.
    pub is_listed: bool,
    /// Whether it does not exist until this transaction stores messages in it.
    pub is_new: bool,
    /// Deduplication window of its queue, seconds, 0 = off.
    pub window_seconds: i32,
    /// Whether its queue encrypts what is stored from now on.
    pub encrypts: bool,
    /// Commit time of its last messages.
    pub last_write_at: DateTime<Utc>,
    /// Id of its last message, if the row has it.
    pub last_id: Option<Uuid>,
    /// The database's clock when it was asked for.
    pub asked_at: DateTime<Utc>,
}

impl LockedPartition {
    /// So long ago, by the database's clock.
    pub fn since(&self, back: Duration) -> DateTime<Utc> {
        let back = TimeDelta::from_std(back).ok();
        back.and_then(|back| self.asked_at.checked_sub_signed(back)).unwrap_or(DateTime::UNIX_EPOCH)
    }
}

/// Where the locked row of a partition is, and when it was last written. While its lock is held, nobody moves it.
#[derive(Clone, Debug)]
pub(in crate::store) struct LockedRow {
    /// `ctid`, as text.
    pub place: String,
    pub last_write_at: DateTime<Utc>,
}

impl Store {
    /// Makes the partitions that do not exist, in its own short transaction: for those who were overtaken too often while
    /// they made them with their messages. `keys` come sorted. A queue deleted meanwhile gets none.
    pub async fn create_partitions(&self, keys: &[PartitionKey]) -> StoreResult<()> {
        let (queues, names): (Vec<i32>, Vec<&str>) = keys.iter().map(|k| (k.queue.0, k.name.as_str())).unzip();
        sqlx::query(concat!(
            "WITH wanted AS MATERIALIZED ( \
               SELECT nextval('queen.log_partitions_id_seq') AS id, u.* FROM unnest($1::int[], $2::text[]) AS u (queue_id, name) \
               WHERE u.queue_id = ANY (ARRAY (SELECT id FROM queen.queues WHERE id = ANY($1) \
                 AND (NOT fenced OR queen.check_queue(id)) ORDER BY id FOR KEY SHARE))) ",
            insert_partitions!("wanted", "last_offset", "-1")
        ))
        .bind(queues)
        .bind(names)
        .execute(&self.pool)
        .timed("creating partitions")
        .await?;
        Ok(())
    }

    /// The partition of this name, if it exists.
    pub async fn find_partition(&self, queue: QueueId, name: &str) -> StoreResult<Option<PartitionId>> {
        let sql = concat!("SELECT id FROM queen.log_partitions WHERE queue_id = $1 AND", newest!("name", "$2"));
        let query = sqlx::query_scalar(sql).bind(queue.0).bind(name);
        let id = query.fetch_optional(&self.pool).timed("finding a partition").await?;
        Ok(id.map(PartitionId))
    }

    /// Queue and name of those of the partitions that exist.
    pub async fn partition_names(&self, partitions: &[PartitionId]) -> StoreResult<Vec<(QueueId, String)>> {
        let names: Vec<(i32, String)> =
            sqlx::query_as("SELECT queue_id, name FROM queen.log_partitions WHERE id = ANY($1)")
                .bind(partitions.iter().map(|id| id.0).collect::<Vec<_>>())
                .fetch_all(&self.pool)
                .timed("finding a partition")
                .await?;
        Ok(names.into_iter().map(|(queue, name)| (QueueId(queue), name)).collect())
    }
}

/// Locks the partitions that exist, in id order (the global lock order), until the transaction ends. Those of a queue that is
/// deleted do not exist, though their rows may be there for a while.
pub(in crate::store) async fn lock(
    tx: &mut Connection,
    keys: &[PartitionKey],
) -> StoreResult<Vec<(LockedPartition, LockedRow)>> {
    let (queues, names): (Vec<i32>, Vec<&str>) = keys.iter().map(|k| (k.queue.0, k.name.as_str())).unzip();
    let rows = sqlx::query(concat!(
        "SELECT k.*, p.*, statement_timestamp() AS asked_at FROM ( \
           SELECT * FROM (SELECT unnest($1::int[]) AS queue_id, unnest($2::text[]) AS name) u, \
             LATERAL (SELECT dedup_window_seconds, encryption_enabled FROM queen.queues WHERE id = u.queue_id \
               AND (NOT fenced OR queen.check_queue(id)) OFFSET 0) q, \
             LATERAL (SELECT id FROM queen.log_partitions WHERE queue_id = u.queue_id AND", newest!("name", "u.name"), ") n \
           ORDER BY n.id) k, \
         LATERAL (SELECT ctid::text AS place, last_offset, last_offset >= greatest(log_start, txns_start) AS is_listed, last_write_at, last_id \
           FROM queen.log_partitions p WHERE", newest!("id", "k.id"), "FOR NO KEY UPDATE OF p) p",
    ))
    .bind(queues)
    .bind(names)
    .fetch_all(tx)
    .timed("locking partitions")
    .await?;
    rows.iter()
        .map(|row| {
            let partition = LockedPartition {
                id: PartitionId(row.try_get("id")?),
                key: PartitionKey { queue: QueueId(row.try_get("queue_id")?), name: row.try_get("name")? },
                last_offset: Offset(row.try_get("last_offset")?),
                is_listed: row.try_get("is_listed")?,
                is_new: false,
                window_seconds: row.try_get("dedup_window_seconds")?,
                encrypts: row.try_get("encryption_enabled")?,
                last_write_at: row.try_get("last_write_at")?,
                last_id: row.try_get("last_id")?,
                asked_at: row.try_get("asked_at")?,
            };
            let last_write_at = partition.last_write_at;
            Ok((partition, LockedRow { place: row.try_get("place")?, last_write_at }))
        })
        .collect::<Result<_, _>>()
        .during("locking partitions")
}

/// Keys for partitions that are to be made by this transaction, and their queues kept from being deleted. `None`: a queue
/// is gone or somebody is at its row; no waiting for that here, since whoever deletes a queue waits for its partitions.
pub(in crate::store) async fn allot(
    tx: &mut Connection,
    keys: &[PartitionKey],
) -> StoreResult<Option<Vec<LockedPartition>>> {
    let mut queues: Vec<i32> = keys.iter().map(|key| key.queue.0).collect();
    queues.sort_unstable();
    queues.dedup();
    /// A queue with its options, or a key for a partition.
    type Row = (Option<i32>, Option<i32>, Option<bool>, Option<i64>);
    let rows: Vec<Row> = sqlx::query_as(
        "WITH kept AS MATERIALIZED ( \
           SELECT id, dedup_window_seconds, encryption_enabled FROM queen.queues \
           WHERE id = ANY($1) AND (NOT fenced OR queen.check_queue(id)) ORDER BY id FOR KEY SHARE SKIP LOCKED) \
         SELECT id, dedup_window_seconds, encryption_enabled, NULL::bigint FROM kept \
         UNION ALL SELECT NULL, NULL, NULL, nextval('queen.log_partitions_id_seq') FROM generate_series(1, $2)",
    )
    .bind(&queues)
    .bind(keys.len() as i64)
    .fetch_all(tx)
    .timed("creating partitions")
    .await?;
    let options: HashMap<i32, (i32, bool)> =
        rows.iter().filter_map(|(queue, window, encrypts, ..)| Some(((*queue)?, ((*window)?, (*encrypts)?)))).collect();
    if options.len() < queues.len() {
        return Ok(None);
    }
    let ids = rows.into_iter().filter_map(|(.., id)| id.map(PartitionId));
    let new = |(id, key): (PartitionId, &PartitionKey)| {
        let (window_seconds, encrypts) = options.get(&key.queue.0).copied().unwrap_or_default();
        LockedPartition {
            id,
            key: key.clone(),
            last_offset: Offset::NONE,
            is_listed: true,
            is_new: true,
            window_seconds,
            encrypts,
            last_write_at: DateTime::<Utc>::MIN_UTC,
            last_id: None,
            asked_at: DateTime::<Utc>::MIN_UTC,
        }
    };
    Ok(Some(ids.zip(keys).map(new).collect()))
}

/// A row made with the messages of its partition.
#[derive(Clone, Debug)]
pub(in crate::store) struct NewPartition {
    pub id: i64,
    pub key: PartitionKey,
    /// Offset of the last message that this transaction stores in it.
    pub last_offset: i64,
    /// Milliseconds between the commit times of its first and its last segment.
    pub lead_ms: i32,
}

/// When partition `p` was made: when it was last written, unless the row says.
macro_rules! made_at {
    () => {
        "coalesce(p.created_at, p.last_write_at)"
    };
}
pub(in crate::store) use made_at;

/// Makes rows, and lists for retention by the statement `$listed` over what was made.
macro_rules! make {
    ($listed:literal) => {
        concat!(
            "WITH wanted AS MATERIALIZED ( \
               SELECT * FROM unnest($1::bigint[], $2::int[], $3::text[], $4::bigint[], $6::int[]) \
                 AS n (id, queue_id, name, last_offset, lead_ms)), \
             made AS (",
            insert_partitions!(
                "wanted",
                "last_offset, last_write_at, created_at",
                "last_offset, statement_timestamp() + lead_ms * interval '1 millisecond', \
                 CASE WHEN lead_ms > 0 THEN statement_timestamp() END"
            ),
            "RETURNING id, queue_id, statement_timestamp() AS first_write_at), \
             listed AS ( \
               INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids) ",
            $listed,
            ") SELECT id, first_write_at FROM made"
        )
    };
}

/// Makes the rows as they are to stay: no update follows. Retention learns of them in the same statement. Returns the commit time
/// of the first segment of each.
pub(in crate::store) async fn make(
    tx: &mut Connection,
    rows: &[NewPartition],
) -> StoreResult<Vec<(i64, DateTime<Utc>)>> {
    // Grouping costs a lone partition more than the rows that it saves. Several were allotted one after the other: by their
    // ids they fall into full lists.
    let sql = if rows.len() == 1 {
        make!(
            "SELECT k.kind, m.queue_id, m.first_write_at, ARRAY[m.id] FROM made m CROSS JOIN (VALUES (0), (1)) AS k (kind) \
           WHERE $5::bigint > 0"
        )
    } else {
        make!(
            "SELECT k.kind, m.queue_id, min(m.first_write_at), array_agg(m.id) \
           FROM made m CROSS JOIN (VALUES (0), (1)) AS k (kind) GROUP BY k.kind, m.queue_id, m.id / $5"
        )
    };
    let made: Vec<(i64, DateTime<Utc>)> = sqlx::query_as(sql)
        .bind(rows.iter().map(|row| row.id).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.key.queue.0).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.key.name.as_str()).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.last_offset).collect::<Vec<_>>())
        .bind(LIST_MAX as i64)
        .bind(rows.iter().map(|row| row.lead_ms).collect::<Vec<_>>())
        .fetch_all(tx)
        .timed("creating partitions")
        .await?;
    if made.len() < rows.len() { Err(StoreError::Overtaken.counted()) } else { Ok(made) }
}
