//! Cursors moved by an operator: the only writes that may take a cursor back (I1).

use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};

use crate::ids::{GroupId, Offset, PartitionId, QueueId, QueueName};
use crate::store::error::{StoreResult, Timed};
use crate::store::pop::auto_ack::consumed;
use crate::store::{Store, Transaction};

/// Where a seek puts the cursors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SeekTo {
    /// Behind the last message.
    End,
    /// Before the first retained segment committed at or after this instant; behind the last message if there is none.
    Timestamp(DateTime<Utc>),
    /// Before the message at this offset, or as near to it as the partition reaches.
    Offset(Offset),
}

impl SeekTo {
    /// $3 and $4 of `places!`.
    pub(super) fn parameters(self) -> (Option<DateTime<Utc>>, Option<i64>) {
        match self {
            SeekTo::End => (None, None),
            SeekTo::Timestamp(at) => (Some(at), None),
            SeekTo::Offset(offset) => (None, Some(offset.0)),
        }
    }
}

/// What a seek moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sought {
    /// The queue.
    pub queue: QueueId,
    /// The group; it has a row now, if it had none.
    pub group: GroupId,
    /// Partitions that the seek names, whether or not their cursor was elsewhere before.
    pub partitions: i64,
    /// The one partition of a seek by partition name.
    pub partition: Option<PartitionId>,
}

/// Partitions of one step: it has their cursors locked, and whoever meets one of them for the first time waits for its commit.
const STEP_PARTITIONS: i64 = 1_000;
/// A step waits so long for a cursor. Then it lets go of the others and begins again after a pause: an application may hold that one
/// until its own transaction ends (`queen.ack`).
const LOCK_PATIENCE: &str = "SET LOCAL lock_timeout = '100ms'";
const LOCKED_PAUSE: Duration = Duration::from_millis(400);

/// How far a seek has come.
#[derive(Clone)]
struct Progress {
    sought: Sought,
    /// Its number among the seeks of its group.
    seeks: i32,
    /// The name after which it goes on; `None`: it has ended.
    after: Option<String>,
}

/// Where the group of a seek to the instant $3 or the offset $4 (neither: the end) would stand on each of the partitions `lanes`.
///
/// Commit times are monotone along the offsets (I7), so a place is found by bisection, and most of them without: before
/// everything retained, or behind the last write.
macro_rules! places {
    () => {
        "places AS ( \
           SELECT l.id, CASE \
             WHEN $4::bigint IS NOT NULL THEN least(greatest($4, l.log_start) - 1, l.last_offset) \
             WHEN $3::timestamptz IS NULL OR l.last_write_at < $3 THEN l.last_offset \
             WHEN (SELECT s.created_at FROM queen.log_segments s WHERE s.partition_id = l.id \
                   AND s.base_offset >= l.log_start ORDER BY s.base_offset LIMIT 1) >= $3 THEN l.log_start - 1 \
             ELSE ( \
               WITH RECURSIVE search (low, high) AS ( \
                 SELECT l.log_start, l.last_offset + 1 \
                 UNION ALL \
                 SELECT CASE WHEN s.created_at >= $3 THEN low ELSE s.base_offset + s.message_count END, \
                   CASE WHEN s.created_at >= $3 THEN greatest(s.base_offset, low) ELSE high END \
                 FROM search CROSS JOIN LATERAL ( \
                   SELECT * FROM queen.log_segments s WHERE s.partition_id = l.id \
                     AND s.base_offset <= (low + high) / 2 ORDER BY s.base_offset DESC LIMIT 1) s \
                 WHERE low < high) \
               SELECT min(high) - 1 FROM search) END AS committed \
           FROM lanes l)"
    };
}
pub(super) use places;

/// Partitions are key-share locked in id order, which keeps them from being cleaned up; then the cursors are written in the same
/// order (the global lock order). Nothing of a push is in its way. A cursor that is already there, with nothing leased or charged, is
/// left alone.
const SEEK: &str = concat!(
    "WITH RECURSIVE lanes AS MATERIALIZED ( \
       SELECT p.id, p.log_start, p.last_offset, p.last_write_at FROM queen.log_partitions p \
       WHERE p.id = ANY ($1) ORDER BY p.id FOR KEY SHARE), ",
    places!(),
    ", moved AS ( \
       INSERT INTO queen.log_consumers AS c (partition_id, group_id, committed) \
       SELECT id, $2, committed FROM places ORDER BY id \
       ON CONFLICT (partition_id, group_id) DO UPDATE SET committed = excluded.committed, \
         total_consumed = ",
    consumed!(),
    ", batch_retry_count = 0, attempts = NULL, attempt_start = NULL, attempt_end = NULL, batch_end = NULL, \
         worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL \
       WHERE (c.committed, c.batch_retry_count) IS DISTINCT FROM (excluded.committed, 0) \
         OR num_nonnulls(c.batch_end, c.worker_id, c.not_before, c.attempts, c.attempt_start, c.attempt_end) > 0) \
     SELECT count(*) FROM lanes"
);

impl Store {
    /// Moves the group's cursors of a queue, or of one partition of it, durably: what was leased is abandoned, what was charged is
    /// forgiven (I13). `None`, and nothing written, if there is no such partition.
    ///
    /// Many partitions go in steps of one transaction each. If one fails, those before it have moved, and the same seek may be sent
    /// again. Of two at the same time the later one stands everywhere: the earlier ends with the step that it is at.
    pub async fn seek(
        &self,
        queue: QueueName<&str>,
        partition: Option<&str>,
        group: &str,
        to: SeekTo,
    ) -> StoreResult<Option<Sought>> {
        let (mut progress, mut moved_at) = (None, Instant::now());
        loop {
            match self.seek_step(queue, partition, group, to, progress.clone()).await {
                Ok(Some(step)) if step.after.is_some() => (progress, moved_at) = (Some(step), Instant::now()),
                Ok(last) => {
                    return Ok(last.or(progress).map(|done| done.sought).filter(|sought| sought.partitions > 0));
                }
                Err(error) if error.is_timeout() && moved_at.elapsed() < self.statement_max() => {
                    tokio::time::sleep(LOCKED_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// One transaction of a seek; `None`: there is nothing for it to move.
    async fn seek_step(
        &self,
        queue: QueueName<&str>,
        partition: Option<&str>,
        group: &str,
        to: SeekTo,
        before: Option<Progress>,
    ) -> StoreResult<Option<Progress>> {
        let mut tx = self.pool.begin().timed("seek").await?;
        let queue = match &before {
            Some(before) => Some(before.sought.queue),
            None => lock_queue(&mut tx, queue).await?,
        };
        let Some(queue) = queue else { return Ok(None) };
        let (page, after) = match partition {
            Some(name) => (partition_named(&mut tx, queue, name).await?, None),
            None => page_after(&mut tx, queue, before.as_ref().and_then(|before| before.after.as_deref())).await?,
        };
        let Some(first) = page.first() else { return Ok(None) };
        let (mut sought, seeks) = match before {
            Some(before) if !is_latest(&mut tx, before.sought.group, before.seeks).await? => return Ok(None),
            Some(before) => (before.sought, before.seeks),
            None => {
                let (group, seeks) = lock_or_create_group(&mut tx, queue, group, partition.is_none()).await?;
                (Sought { queue, group, partitions: 0, partition: partition.map(|_| PartitionId(*first)) }, seeks)
            }
        };
        sqlx::query(LOCK_PATIENCE).execute(&mut *tx).timed("seek").await?;
        let (at, offset) = to.parameters();
        let moving = sqlx::query_scalar::<_, i64>(SEEK).bind(&page).bind(sought.group.0).bind(at).bind(offset);
        sought.partitions += moving.fetch_one(&mut *tx).timed("seek").await?;
        tx.commit().timed("commit of seek").await?;
        Ok(Some(Progress { sought, seeks, after }))
    }
}

/// Finds the queue and keeps it from being deleted.
async fn lock_queue(tx: &mut Transaction, queue: QueueName<&str>) -> StoreResult<Option<QueueId>> {
    let id: Option<i32> =
        sqlx::query_scalar("SELECT id FROM queen.queues WHERE tenant = $1 AND name = $2 FOR KEY SHARE")
            .bind(queue.tenant.0)
            .bind(queue.name)
            .fetch_optional(&mut **tx)
            .timed("seek")
            .await?;
    Ok(id.map(QueueId))
}

pub(super) async fn partition_named(tx: &mut Transaction, queue: QueueId, name: &str) -> StoreResult<Vec<i64>> {
    sqlx::query_scalar("SELECT id FROM queen.log_partitions WHERE queue_id = $1 AND name = $2")
        .bind(queue.0)
        .bind(name)
        .fetch_all(&mut **tx)
        .timed("seek")
        .await
}

/// The next partitions in name order, and the name after which the page behind them begins; `None`: there is none.
pub(super) async fn page_after(
    tx: &mut Transaction,
    queue: QueueId,
    after: Option<&str>,
) -> StoreResult<(Vec<i64>, Option<String>)> {
    let rows: Vec<(i64, String)> = sqlx::query_as(
        "SELECT id, name FROM queen.log_partitions WHERE queue_id = $1 AND name >= coalesce($2, '') \
           AND name IS DISTINCT FROM $2 ORDER BY name LIMIT $3",
    )
    .bind(queue.0)
    .bind(after)
    .bind(STEP_PARTITIONS)
    .fetch_all(&mut **tx)
    .timed("seek")
    .await?;
    let is_full = rows.len() as i64 == STEP_PARTITIONS;
    let last = rows.last().filter(|_| is_full).map(|(_, name)| name.clone());
    Ok((rows.into_iter().map(|(id, _)| id).collect(), last))
}

/// The group's row, locked against deletion and against another seek, and the number of the last seek of the whole queue. One that is
/// made here is not registered: its first pop does that, and the cursors written here stand.
async fn lock_or_create_group(
    tx: &mut Transaction,
    queue: QueueId,
    name: &str,
    is_whole: bool,
) -> StoreResult<(GroupId, i32)> {
    let (id, seeks): (i32, i32) = sqlx::query_as(
        "INSERT INTO queen.consumer_groups AS g (queue_id, name, seeks) VALUES ($1, $2, $3) \
         ON CONFLICT (queue_id, name) DO UPDATE SET seeks = coalesce(g.seeks, 0) + excluded.seeks RETURNING id, seeks",
    )
    .bind(queue.0)
    .bind(name)
    .bind(i32::from(is_whole))
    .fetch_one(&mut **tx)
    .timed("seek")
    .await?;
    Ok((GroupId(id), seeks))
}

/// Locks the group's row again, if it is there and no other seek of the whole queue has begun since.
async fn is_latest(tx: &mut Transaction, group: GroupId, seeks: i32) -> StoreResult<bool> {
    let found: Option<i32> =
        sqlx::query_scalar("SELECT id FROM queen.consumer_groups WHERE id = $1 AND seeks = $2 FOR NO KEY UPDATE")
            .bind(group.0)
            .bind(seeks)
            .fetch_optional(&mut **tx)
            .timed("seek")
            .await?;
    Ok(found.is_some())
}
