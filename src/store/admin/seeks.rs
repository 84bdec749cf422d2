//! Seeks, which move a consumer group to a new position. Only they may move a cursor backwards (invariant I1).
//!
//! A seek moves up to 1,000 cursors per transaction, and each of those transactions locks the group's row. If two seeks
//! of a group run concurrently, the one that starts later takes over the cursors that it covers.

use std::collections::VecDeque;
use std::time::Instant;

use chrono::{DateTime, Utc};
use sqlx::Executor;

use crate::ids::{GroupId, Offset, PartitionId, QueueId, QueueName};
use crate::store::catalog::sought_groups::register_sought;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::unordered::changes::delete_abandoned;
use crate::store::{Store, StoreError, Transaction};

/// The position to which a seek moves a consumer group's cursors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SeekTo {
    /// After the last message.
    End,
    /// Before the first retained segment that was committed at or after this time, or after the last message if there
    /// is none.
    Timestamp(DateTime<Utc>),
    /// Before the message at this offset. The offset is clamped to the partition's retained range.
    Offset(Offset),
}

impl SeekTo {
    /// Returns the target as the SQL parameters (time, offset). Both are `None` for a seek to the end.
    pub(super) fn parameters(self) -> (Option<DateTime<Utc>>, Option<i64>) {
        match self {
            SeekTo::End => (None, None),
            SeekTo::Timestamp(at) => (Some(at), None),
            SeekTo::Offset(offset) => (None, Some(offset.0)),
        }
    }
}

/// What a seek does with unfinished messages before its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unread {
    Skip,
    /// The seek only rewinds. These messages keep their leases, delays and retry counts. The messages that it passes
    /// supersede their dead letters and replays.
    Keep,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeekResult {
    pub queue: QueueId,
    /// The consumer group whose cursors were moved. The seek creates the group if it does not exist.
    pub group: GroupId,
    /// The number of partitions that the seek covered, including those whose cursor was already at the target.
    pub partitions: i64,
    /// The number of unfinished messages that the group will no longer receive.
    pub skipped: i64,
    /// The number of dead letters that a rewind has deleted, because the group will receive their messages again.
    pub letters: i64,
    /// The partition's id, if the seek named a single partition.
    pub partition: Option<PartitionId>,
}

/// The maximum number of cursors that a seek moves in one transaction. Pops that need to create one of these cursors
/// must wait until that transaction commits.
const STEP_PARTITIONS: i64 = 1_000;
/// The number of dead letters after which a rewind starts another statement, so that none reaches its timeout.
const STATEMENT_LETTERS: i64 = 100_000;

impl Store {
    /// Durably moves a group's cursors in a whole queue or in one partition. This releases the group's leases and
    /// resets its retry counts (invariant I13). Returns `None` and writes nothing if no partition matches.
    ///
    /// A large queue takes several transactions. If one fails, the earlier ones remain in effect, and the client can
    /// repeat the seek.
    ///
    /// If a newer seek of the whole queue starts, this seek stops after its current transaction. If a newer seek of one
    /// partition starts, this seek continues and leaves that partition alone.
    pub async fn seek(
        &self,
        queue: QueueName<&str>,
        partition: Option<&str>,
        group: &str,
        to: SeekTo,
        unread: Unread,
    ) -> StoreResult<Option<SeekResult>> {
        let mut tx = self.pool.begin().timed("seek").await?;
        let Some(queue) = lock_queue(&mut tx, queue).await? else { return Ok(None) };
        let (page, mut last) = first_page(&mut tx, queue, partition).await?;
        let Some(&first) = page.first() else { return Ok(None) };
        let (group, seeks) = lock_or_create_group(&mut tx, queue, group, partition.is_none()).await?;
        let (mut partitions, mut skipped, mut letters, mut steps) = (0, 0, 0, VecDeque::from([page]));
        // `held` lists the partitions whose cursor is locked by another transaction. They are retried after all others,
        // until the statement timeout has passed.
        let (mut held, mut held_since) = (VecDeque::<Vec<i64>>::new(), None::<Instant>);
        while let Some(step) = steps.pop_front().or_else(|| held.pop_front()) {
            match move_cursors(&mut tx, group, &step, (to, unread), seeks, partition.is_some()).await? {
                Step::Moved { covered, passed, deleted } => {
                    (partitions, skipped, letters) = (partitions + covered, skipped + passed, letters + deleted)
                }
                Step::Locked(_) if step.len() > 1 => {
                    steps.extend(step.chunks(step.len().div_ceil(2)).map(<[i64]>::to_vec))
                }
                Step::Locked(error) => {
                    let is_rest = steps.is_empty() && last.is_none();
                    if is_rest && held_since.get_or_insert_with(Instant::now).elapsed() >= self.pool.limits().statement
                    {
                        return Err(error);
                    }
                    held.push_back(step);
                    // A seek of one partition retries without committing, so that the group's row stays locked.
                    // Otherwise a newer seek of that partition could finish first and then be overwritten.
                    if partition.is_some() {
                        continue;
                    }
                }
            }
            let is_done = steps.is_empty() && held.is_empty() && last.is_none();
            if is_done && partition.is_none() {
                register_sought(&mut tx, group).await?;
            }
            tx.commit().timed("commit of seek").await?;
            if is_done {
                break;
            }
            tx = self.pool.begin().timed("seek").await?;
            if steps.is_empty() && last.is_some() {
                let (page, after) = page_after(&mut tx, queue, last.as_deref()).await?;
                steps.push_back(page);
                last = after;
            }
            if !is_latest(&mut tx, group, seeks).await? {
                // A newer seek will move the remaining cursors. Count the cursors that were locked as moved.
                partitions += held.len() as i64;
                return Ok(Some(SeekResult { queue, group, partitions, skipped, letters, partition: None }));
            }
        }
        let partition = partition.map(|_| PartitionId(first));
        Ok((partitions > 0).then_some(SeekResult { queue, group, partitions, skipped, letters, partition }))
    }
}

/// The outcome of moving one batch of cursors during a seek.
enum Step {
    /// The seek is complete in `covered` partitions, where it has skipped `passed` messages and removed `deleted` dead letters.
    Moved { covered: i64, passed: i64, deleted: i64 },
    /// Another transaction has locked one of the cursors. The batch was rolled back, and its locks were released.
    Locked(StoreError),
}

/// Moves the group's cursors in one batch of partitions, and waits at most 100 ms for a locked cursor. An application
/// that calls `queen.ack` can lock a cursor for a long time. Waiting for it would keep the group's row locked too.
async fn move_cursors(
    tx: &mut Transaction,
    group: GroupId,
    partitions: &[i64],
    (to, unread): (SeekTo, Unread),
    seeks: i32,
    is_alone: bool,
) -> StoreResult<Step> {
    let begin = "SAVEPOINT step; SET LOCAL lock_timeout = '100ms'";
    (&mut **tx).execute(begin).timed("seek").await?;
    let (at, offset) = to.parameters();
    let (mut passed, mut deleted) = (0, 0);
    // Repeats if a cursor was created concurrently. The loop ends, because no cursor can be deleted meanwhile.
    loop {
        let moving = sqlx::query_as::<_, (i64, i64, bool)>(sql_file!("seek"))
            .bind(partitions)
            .bind(group.0)
            .bind(at)
            .bind(offset);
        let moving = moving.bind(seeks).bind(is_alone).bind(unread == Unread::Keep);
        let mut moved = moving.fetch_one(&mut **tx).timed("seek").await;
        if moved.is_ok() {
            moved = delete_abandoned(tx, group, partitions).await.and(moved);
        }
        if unread == Unread::Keep && matches!(moved, Ok((.., false))) {
            moved = supersede(tx, group, partitions).await.map(|letters| deleted = letters).and(moved);
        }
        match moved {
            Ok((_, skipped, true)) => passed += skipped,
            Ok((covered, skipped, false)) => return Ok(Step::Moved { covered, passed: passed + skipped, deleted }),
            Err(error) if error.is_lock_timeout() => {
                (&mut **tx).execute("ROLLBACK TO step; RELEASE step").timed("seek").await?;
                return Ok(Step::Locked(error));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Deletes the dead letters of the messages that the group will receive again, and hides their replays from it. Returns the
/// number of dead letters.
async fn supersede(tx: &mut Transaction, group: GroupId, partitions: &[i64]) -> StoreResult<i64> {
    let mut total = 0;
    loop {
        let query = sqlx::query_scalar("SELECT queen.supersede_by_rewind($1, $2, $3)");
        let query = query.bind(partitions).bind(group.0).bind(STATEMENT_LETTERS);
        let letters: i64 = query.fetch_one(&mut **tx).timed("seek").await?;
        total += letters;
        if letters < STATEMENT_LETTERS {
            return Ok(total);
        }
    }
}

/// Looks up the queue and locks it against deletion.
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

/// Partition ids, and the name to continue after, which is `None` on the last page.
type Page = (Vec<i64>, Option<String>);

/// Returns the named partition as the only page. Without a name, returns the first page of the queue.
pub(super) async fn first_page(tx: &mut Transaction, queue: QueueId, partition: Option<&str>) -> StoreResult<Page> {
    let Some(name) = partition else { return page_after(tx, queue, None).await };
    let query = sqlx::query_scalar::<_, i64>("SELECT id FROM queen.log_partitions WHERE queue_id = $1 AND name = $2");
    Ok((query.bind(queue.0).bind(name).fetch_all(&mut **tx).timed("seek").await?, None))
}

/// Returns the next page of partitions in name order.
pub(super) async fn page_after(tx: &mut Transaction, queue: QueueId, after: Option<&str>) -> StoreResult<Page> {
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

/// Locks the consumer group's row against deletion and other seeks. Returns the group's id and the sequence number of
/// its latest whole-queue seek.
///
/// A missing group is created without a subscription mode, which [`register_sought`] or the group's first pop sets.
async fn lock_or_create_group(
    tx: &mut Transaction,
    queue: QueueId,
    name: &str,
    is_whole: bool,
) -> StoreResult<(GroupId, i32)> {
    // For an existing group, the insert reuses its id, because the column's default would consume a sequence value.
    let (id, seeks): (i32, i32) = sqlx::query_as(
        "INSERT INTO queen.consumer_groups AS g (id, queue_id, name, seeks) OVERRIDING SYSTEM VALUE \
         VALUES (coalesce((SELECT id FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2 FOR NO KEY UPDATE), \
                          nextval('queen.consumer_groups_id_seq')), $1, $2, $3) \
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

/// Locks the consumer group's row, and returns whether the running seek may continue. It must stop if the group was
/// deleted, or if a newer seek of the whole queue has started. Updating the row cancels the group's scan mark.
async fn is_latest(tx: &mut Transaction, group: GroupId, seeks: i32) -> StoreResult<bool> {
    let found: Option<i32> =
        sqlx::query_scalar("UPDATE queen.consumer_groups SET seeks = $2 WHERE id = $1 AND seeks = $2 AND (NOT fenced OR queen.check_queue(queue_id)) RETURNING id")
            .bind(group.0)
            .bind(seeks)
            .fetch_optional(&mut **tx)
            .timed("seek")
            .await?;
    Ok(found.is_some())
}
