//! Locks the partitions of a push, and creates those that do not exist yet.

use std::collections::HashMap;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::ids::{Offset, PartitionId, QueueId};
use crate::store::error::{StoreError, StoreResult, Timed};
use crate::store::statement::{positional_row, sql_file};
use crate::store::{Connection, Store};

/// Identifies a partition by its queue and name, before its id is known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionKey {
    pub queue: QueueId,
    pub name: String,
}

/// A partition that this transaction has locked, or is about to create. For a guarded append, it is the expected state.
#[derive(Clone, Debug)]
pub struct LockedPartition {
    pub id: PartitionId,
    pub key: PartitionKey,
    /// The offset of the newest message, or the one before the offset that the first message will get.
    pub last_offset: Offset,
    /// Whether retention already tracks this partition's segments and hashes in `queen.log_age_lists`.
    pub is_listed: bool,
    /// Whether the partition does not exist yet. This transaction creates it if it stores messages in it.
    pub is_new: bool,
    /// The queue's deduplication window, or 0 if deduplication is off.
    pub window_seconds: i32,
    pub encrypts: bool,
    /// The commit time of the newest messages.
    pub last_write_at: DateTime<Utc>,
    /// The id of the newest message, if the row records it.
    pub last_id: Option<Uuid>,
    /// The database's clock at the start of the statement that locked the partition.
    pub read_at: DateTime<Utc>,
}

impl LockedPartition {
    /// Returns partition 1 of queue 1, without deduplication or encryption.
    #[cfg(test)]
    pub(crate) fn for_test(last_offset: i64) -> LockedPartition {
        LockedPartition {
            id: PartitionId(1),
            key: PartitionKey { queue: QueueId(1), name: "p".to_owned() },
            last_offset: Offset(last_offset),
            is_listed: true,
            is_new: false,
            window_seconds: 0,
            encrypts: false,
            last_write_at: DateTime::UNIX_EPOCH,
            last_id: None,
            read_at: DateTime::UNIX_EPOCH,
        }
    }

    /// Returns the time that lies `back` before the partition was locked, by the database's clock.
    pub fn since(&self, back: Duration) -> DateTime<Utc> {
        let back = TimeDelta::from_std(back).ok();
        back.and_then(|back| self.read_at.checked_sub_signed(back)).unwrap_or(DateTime::UNIX_EPOCH)
    }
}

/// The physical address and last write time of a locked partition row. The address cannot change while the lock is
/// held.
#[derive(Clone, Debug)]
pub(in crate::store) struct LockedRow {
    /// The row's `ctid`, as text.
    pub address: String,
    pub last_write_at: DateTime<Utc>,
    pub has_staged: bool,
}

positional_row! {
    /// A partition that a push has locked, with its queue's options (see `lock_partitions.sql`).
    struct LockResult {
        queue_id: i32,
        name: String,
        dedup_window_seconds: i32,
        encryption_enabled: bool,
        has_staged: bool,
        id: i64,
        address: String,
        last_offset: i64,
        is_listed: bool,
        last_write_at: DateTime<Utc>,
        last_id: Option<Uuid>,
        asked_at: DateTime<Utc>,
    }
}

positional_row! {
    /// A newly created partition, with the commit time of its first segment.
    struct CreatedRow {
        id: i64,
        first_write_at: DateTime<Utc>,
    }
}

impl Store {
    /// Creates missing partitions in a separate transaction. A push normally creates them together with its messages,
    /// and uses this after repeated conflicts with other pushes. `keys` must be sorted. Deleted queues are skipped.
    pub async fn create_partitions(&self, keys: &[PartitionKey]) -> StoreResult<()> {
        let (queues, names): (Vec<i32>, Vec<&str>) = keys.iter().map(|k| (k.queue.0, k.name.as_str())).unzip();
        sqlx::query(sql_file!("create_partitions"))
            .bind(queues)
            .bind(names)
            .execute(&self.pool)
            .timed("creating partitions")
            .await?;
        Ok(())
    }

    pub async fn find_partition(&self, queue: QueueId, name: &str) -> StoreResult<Option<PartitionId>> {
        let sql = "SELECT id FROM queen.partition_by_name($1, $2)";
        let query = sqlx::query_scalar(sql).bind(queue.0).bind(name);
        let id = query.fetch_optional(&self.pool).timed("finding a partition").await?;
        Ok(id.map(PartitionId))
    }

    /// Like [`Store::find_partition`], with one result for each queue and name.
    pub async fn find_partitions(&self, names: &[(QueueId, &str)]) -> StoreResult<Vec<Option<PartitionId>>> {
        if let [(queue, name)] = names {
            // The statement without arrays is cheaper.
            return Ok(vec![self.find_partition(*queue, name).await?]);
        }
        let (queues, names): (Vec<i32>, Vec<&str>) = names.iter().map(|(queue, name)| (queue.0, *name)).unzip();
        let query = sqlx::query_scalar(
            "SELECT (SELECT id FROM queen.partition_by_name(u.queue, u.wanted)) \
             FROM unnest($1::int[], $2::text[]) WITH ORDINALITY AS u (queue, wanted, ord) ORDER BY u.ord",
        );
        let ids: Vec<Option<i64>> =
            query.bind(queues).bind(names).fetch_all(&self.pool).timed("finding a partition").await?;
        Ok(ids.into_iter().map(|id| id.map(PartitionId)).collect())
    }

    /// Returns the id, the queue and the name of each of these partitions that exists.
    pub async fn partition_names(
        &self,
        partitions: &[PartitionId],
    ) -> StoreResult<Vec<(PartitionId, QueueId, String)>> {
        let names: Vec<(i64, i32, String)> =
            sqlx::query_as("SELECT id, queue_id, name FROM queen.log_partitions WHERE id = ANY($1)")
                .bind(partitions.iter().map(|id| id.0).collect::<Vec<_>>())
                .fetch_all(&self.pool)
                .timed("finding a partition")
                .await?;
        Ok(names.into_iter().map(|(id, queue, name)| (PartitionId(id), QueueId(queue), name)).collect())
    }
}

/// Locks the existing partitions in id order until the transaction ends. The partitions of a deleted queue count as
/// missing.
pub(in crate::store) async fn lock(
    tx: &mut Connection,
    keys: &[PartitionKey],
    checks_staged: bool,
) -> StoreResult<Vec<(LockedPartition, LockedRow)>> {
    let (queues, names): (Vec<i32>, Vec<&str>) = keys.iter().map(|k| (k.queue.0, k.name.as_str())).unzip();
    let rows: Vec<LockResult> = sqlx::query_as(sql_file!("lock_partitions"))
        .bind(queues)
        .bind(names)
        .bind(checks_staged)
        .fetch_all(tx)
        .timed("locking partitions")
        .await?;
    let locked = |row: LockResult| {
        let partition = LockedPartition {
            id: PartitionId(row.id),
            key: PartitionKey { queue: QueueId(row.queue_id), name: row.name },
            last_offset: Offset(row.last_offset),
            is_listed: row.is_listed,
            is_new: false,
            window_seconds: row.dedup_window_seconds,
            encrypts: row.encryption_enabled,
            last_write_at: row.last_write_at,
            last_id: row.last_id,
            read_at: row.asked_at,
        };
        (partition, LockedRow { address: row.address, last_write_at: row.last_write_at, has_staged: row.has_staged })
    };
    Ok(rows.into_iter().map(locked).collect())
}

/// Allocates ids for partitions that this transaction will create, and locks their queues against deletion. Each comes with
/// whether it has staged messages, if `checks_staged` is set.
///
/// Returns `None` if a queue is deleted or locked. Waiting for the queue could deadlock, because a transaction that
/// deletes a queue may wait for its partitions.
pub(in crate::store) async fn allot(
    tx: &mut Connection,
    keys: &[PartitionKey],
    checks_staged: bool,
) -> StoreResult<Option<Vec<(LockedPartition, bool)>>> {
    let mut queues: Vec<i32> = keys.iter().map(|key| key.queue.0).collect();
    queues.sort_unstable();
    queues.dedup();
    /// A result row holds either a queue's id and options (first four columns), or describes a new partition.
    type Row = (Option<i32>, Option<i32>, Option<bool>, Option<i64>, bool, Option<i64>);
    let rows: Vec<Row> = sqlx::query_as(
        "WITH kept AS MATERIALIZED ( \
           SELECT id, tenant, name, dedup_window_seconds, encryption_enabled, initial_offset FROM queen.queues \
           WHERE id = ANY($1) AND (NOT fenced OR queen.check_queue(id)) ORDER BY id FOR KEY SHARE SKIP LOCKED) \
         SELECT id, dedup_window_seconds, encryption_enabled, initial_offset, false, NULL::bigint FROM kept \
         UNION ALL SELECT NULL, NULL, NULL, NULL, $4::boolean AND u.queue = ANY (ARRAY (SELECT id FROM kept q \
             WHERE EXISTS (SELECT FROM queen.staged_messages s WHERE s.tenant = q.tenant AND s.queue = q.name OFFSET 0))) \
             AND queen.has_staged(u.queue, u.name), nextval('queen.log_partitions_id_seq') \
           FROM unnest($2::int[], $3::text[]) AS u (queue, name)",
    )
    .bind(&queues)
    .bind(keys.iter().map(|key| key.queue.0).collect::<Vec<_>>())
    .bind(keys.iter().map(|key| key.name.as_str()).collect::<Vec<_>>())
    .bind(checks_staged)
    .fetch_all(tx)
    .timed("creating partitions")
    .await?;
    let options_of =
        |&(queue, window, encrypts, initial_offset, ..): &Row| Some((queue?, (window?, encrypts?, initial_offset?)));
    let options: HashMap<i32, (i32, bool, i64)> = rows.iter().filter_map(options_of).collect();
    if options.len() < queues.len() {
        return Ok(None);
    }
    let ids = rows.into_iter().filter_map(|(.., has_staged, id)| Some((PartitionId(id?), has_staged)));
    let new = |((id, has_staged), key): ((PartitionId, bool), &PartitionKey)| {
        let (window_seconds, encrypts, initial_offset) = options.get(&key.queue.0).copied().unwrap_or_default();
        let partition = LockedPartition {
            id,
            key: key.clone(),
            last_offset: Offset(initial_offset - 1),
            is_listed: true,
            is_new: true,
            window_seconds,
            encrypts,
            last_write_at: DateTime::<Utc>::MIN_UTC,
            last_id: None,
            read_at: DateTime::<Utc>::MIN_UTC,
        };
        (partition, has_staged)
    };
    Ok(Some(ids.zip(keys).map(new).collect()))
}

/// A partition that is created together with its first messages.
#[derive(Clone, Debug)]
pub(in crate::store) struct NewPartition {
    pub id: i64,
    pub key: PartitionKey,
    pub initial_offset: Offset,
    /// The offset of the last message that this transaction stores in the partition.
    pub last_offset: i64,
    /// The milliseconds between the commit times of the new partition's first and last segment.
    pub lead_ms: i32,
}

/// Inserts the partitions and registers them for retention. Returns the commit time of each partition's first segment,
/// or [`StoreError::Overtaken`] if another transaction has created one of them.
pub(in crate::store) async fn create(
    tx: &mut Connection,
    rows: &[NewPartition],
) -> StoreResult<HashMap<PartitionId, DateTime<Utc>>> {
    let sql = "SELECT id, statement_timestamp() AS first_write_at FROM queen.insert_partitions($1, $2, $3, $4, $5, $6)";
    let created: Vec<CreatedRow> = sqlx::query_as(sql)
        .bind(rows.iter().map(|row| row.id).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.key.queue.0).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.key.name.as_str()).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.initial_offset.0).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.last_offset).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.lead_ms).collect::<Vec<_>>())
        .fetch_all(tx)
        .timed("creating partitions")
        .await?;
    if created.len() < rows.len() {
        return Err(StoreError::Overtaken.counted());
    }
    Ok(created.into_iter().map(|row| (PartitionId(row.id), row.first_write_at)).collect())
}
