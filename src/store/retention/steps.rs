//! Finds the queues that are due for retention, and deletes their expired data in steps.
//!
//! `queen.retention_queues` stores the earliest time at which each queue can have expired data, and
//! `queen.log_age_lists` names the affected partitions (`docs/internals/decisions/storage.md`).
//!
//! A *step* reads many lists, and sorts their partitions by id, so that consecutive lookups use the same pages. It visits
//! them in *slices* of one statement each, and then deletes the lists. After a crash in between, some partitions are merely
//! listed twice.
//!
//! Pushes must wait while a slice has their partition locked, so a slice locks only after it has found the expired rows,
//! and commits asynchronously in the same round trip. A deletion that is lost in a database crash is simply repeated.

use std::time::Duration;

use sqlx::Row;

use crate::ids::{PartitionId, QueueId};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::retention::age_lists::{AgeList, Aged, DueQueue, Keys};
use crate::store::statement::sql_file;

/// The most stored bytes that one slice deletes. Its last partition may exceed the limit. Large rows are slow to delete,
/// because they have many TOAST chunks.
const SLICE_BYTES_MAX: i64 = 4 << 20;
/// A slice visits no further partition after this time, or after a quarter of the statement timeout.
const SLICE_READING_MAX: Duration = Duration::from_millis(500);
/// No hash goes with its segment before this age, or before twice the statement timeout. Until then, a broker that has lost
/// the response to a commit may look for the hash, and has not yet told the others that its spool needs it.
const HASH_AGE_MIN: Duration = Duration::from_secs(60);

/// The names of the three retention rules in `queen.retention_history`, in the order of the arrays in [`Slice`].
pub const RULES: [&str; 3] = ["completed_retention", "retention", "max_wait_time_eviction"];

/// A partition, and the queue whose age list names it.
pub type Listed = (QueueId, PartitionId);

#[derive(Debug, sqlx::FromRow)]
pub struct DueList {
    #[sqlx(flatten)]
    list: AgeList,
    partition_ids: Vec<i64>,
}

/// Some age lists, and the partitions that they name.
#[derive(Debug)]
pub struct Step {
    pub lists: Vec<AgeList>,
    /// In the order of their visits, and without repeats.
    pub partitions: Vec<Listed>,
}

impl Step {
    /// The visits begin in the first list, and wrap around. Otherwise, steps that run out of time would never reach the
    /// highest ids.
    pub fn new(lists: Vec<DueList>) -> Step {
        let mut partitions: Vec<Listed> = Vec::new();
        for due in &lists {
            partitions.extend(due.partition_ids.iter().map(|id| (due.list.queue, PartitionId(*id))));
        }
        let first = partitions.first().copied();
        partitions.sort_unstable();
        partitions.dedup();
        let start = partitions.partition_point(|listed| Some(*listed) < first);
        partitions.rotate_left(start);
        Step { lists: lists.into_iter().map(|due| due.list).collect(), partitions }
    }
}

/// The result of one statement that deletes expired data.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct Slice {
    /// How many of the partitions came before a limit, which is at least one.
    #[sqlx(try_from = "i64")]
    pub reached: usize,
    /// The ids of those that were locked, or belong to a tenant that is moving or has moved to another cell.
    pub skipped: Vec<i64>,
    /// The number of segments that each rule deleted, in the order of [`RULES`].
    #[sqlx(default)]
    pub segments: [i64; 3],
    /// The number of messages in those segments.
    #[sqlx(default)]
    pub messages: [i64; 3],
    pub hash_rows: i64,
    /// The ids of the queues that lost segments.
    #[sqlx(default)]
    pub queues: Vec<i32>,
    /// The number of partitions in each age list that the slice has written.
    pub list_sizes: Vec<i32>,
    #[sqlx(default)]
    unread_queues: Vec<i32>,
    #[sqlx(default)]
    unread_partitions: Vec<i64>,
    seconds: f64,
}

impl Slice {
    /// How long the slice took in PostgreSQL, which excludes the network.
    pub fn duration(&self) -> Duration {
        Duration::try_from_secs_f64(self.seconds).unwrap_or_default()
    }

    /// Whether the slice deleted messages because of `maxWaitTimeSeconds`.
    pub fn has_evicted(&self) -> bool {
        self.segments[2] > 0
    }

    /// The partitions that lost messages which some group had not finished. Messages that waited behind those may be
    /// deliverable now.
    pub fn unread(&self) -> impl Iterator<Item = Listed> {
        let ids = self.unread_queues.iter().zip(&self.unread_partitions);
        ids.map(|(queue, partition)| (QueueId(*queue), PartitionId(*partition)))
    }
}

/// Selects the queues that retention should check now, most overdue first. `token` is `check_at` in microseconds.
/// `reschedule.sql` compares it with the current value to detect a concurrent change.
const DUE_QUEUES: &str = "SELECT queue_id, (extract(epoch FROM check_at) * 1000000)::bigint AS token, \
      extract(epoch FROM statement_timestamp() - check_at)::float8 AS overdue \
    FROM queen.retention_queues WHERE kind = $1 AND check_at <= statement_timestamp() \
      AND (SELECT fenced FROM queen.queues WHERE id = queue_id) IS NOT TRUE ORDER BY check_at LIMIT $2";

impl Store {
    /// Finds the queues that may hold expired data of this kind, most overdue first.
    pub async fn queues_to_sweep(&self, what: Aged, queues_max: i64) -> StoreResult<Vec<DueQueue>> {
        let rows = sqlx::query(DUE_QUEUES)
            .bind(what.kind())
            .bind(queues_max)
            .fetch_all(&self.claims)
            .timed("finding due work")
            .await?;
        let due = |row: &sqlx::postgres::PgRow| {
            let overdue: Option<f64> = row.try_get("overdue")?;
            let overdue = Duration::try_from_secs_f64(overdue.unwrap_or(0.0)).unwrap_or_default();
            Ok(DueQueue { queue: QueueId(row.try_get("queue_id")?), overdue, token: row.try_get("token")? })
        };
        rows.iter().map(due).collect::<Result<_, _>>().during("finding due work")
    }

    /// Schedules each queue's next retention check, unless the queue's options have changed since `queues_to_sweep` returned
    /// it. If nothing is left to delete, the check is at least `interval` away, or 2 seconds with `maxWaitTimeSeconds`.
    ///
    /// The queues in `gathering` are checked only once a list has been due for `gathering_time`, so that their next step is
    /// large. That does not apply with `maxWaitTimeSeconds` or `maxStoredBytes`.
    pub async fn reschedule_queues(
        &self,
        what: Aged,
        queues: &[DueQueue],
        interval: Duration,
        (gathering, gathering_time): (&[QueueId], Duration),
    ) -> StoreResult<()> {
        let (ids, tokens): (Vec<i32>, Vec<i64>) = queues.iter().map(|due| (due.queue.0, due.token)).unzip();
        let gathering: Vec<i32> = gathering.iter().map(|queue| queue.0).collect();
        sqlx::query(sql_file!("reschedule"))
            .bind(what.kind())
            .bind(ids)
            .bind(tokens)
            .bind(interval.as_secs_f64())
            .bind(gathering)
            .bind(gathering_time.as_secs_f64())
            .execute(&self.claims)
            .timed("rescheduling queues")
            .await?;
        Ok(())
    }

    /// Begins a step with the oldest lists of these queues that have been due for at least `overdue`.
    pub async fn begin_step(
        &self,
        what: Aged,
        queues: &[DueQueue],
        overdue: Duration,
        partitions_max: usize,
    ) -> StoreResult<Step> {
        self.due_lists(what, queues, overdue, partitions_max).await.map(Step::new)
    }

    /// Merges each queue's oldest due lists in the order of their partitions' ids. The new lists all have the oldest time.
    pub async fn sort_due_lists(&self, what: Aged, queues: &[DueQueue], partitions_max: usize) -> StoreResult<()> {
        let lists = self.due_lists(what, queues, Duration::ZERO, partitions_max).await?;
        let of_queue = |queue| lists.iter().map(|due| due.list).filter(|list| list.queue == queue).collect();
        let groups: Vec<Vec<AgeList>> = queues.iter().map(|due| of_queue(due.queue)).collect();
        self.pack_lists(what, &groups, &[]).await
    }

    async fn due_lists(
        &self,
        what: Aged,
        queues: &[DueQueue],
        overdue: Duration,
        partitions_max: usize,
    ) -> StoreResult<Vec<DueList>> {
        let ids: Vec<i32> = queues.iter().map(|due| due.queue.0).collect();
        // Divide the partition limit among the queues, so that one queue cannot starve the others.
        let share = (partitions_max / ids.len().max(1)).max(64);
        sqlx::query_as(sql_file!("due_lists"))
            .bind(what.kind())
            .bind(ids)
            .bind(share as i64)
            .bind(partitions_max as i64)
            .bind(overdue.as_secs_f64())
            .fetch_all(&self.claims)
            .timed("taking lists")
            .await
    }

    /// Deletes up to `rows_max` expired rows from the first of these partitions, in one round trip. `with_hashes` lets
    /// hashes go with their segments, and needs [`Store::prepare_to_delete_hashes`].
    pub async fn delete_slice(
        &self,
        what: Aged,
        partitions: &[Listed],
        rows_max: u32,
        with_hashes: bool,
    ) -> StoreResult<Slice> {
        let (mut queues, mut firsts, mut lasts) = (Vec::new(), Vec::new(), Vec::<i32>::new());
        for of_queue in partitions.chunk_by(|one, next| one.0 == next.0) {
            let before = lasts.last().copied().unwrap_or(0);
            queues.push(of_queue[0].0.0);
            firsts.push(before + 1);
            lasts.push(before + of_queue.len() as i32);
        }
        let ids: Vec<i64> = partitions.iter().map(|(_, partition)| partition.0).collect();
        let sql = if what == Aged::Segments { sql_file!("delete_segments") } else { sql_file!("delete_hashes") };
        let slice = sqlx::query_as::<_, Slice>(sql)
            .bind(queues)
            .bind(firsts)
            .bind(lasts)
            .bind(ids)
            .bind(i64::from(rows_max.max(1)))
            .bind(SLICE_BYTES_MAX)
            .bind(SLICE_READING_MAX.min(self.statement_max() / 4).as_secs_f64());
        if what == Aged::Hashes {
            return slice.fetch_one(&self.claims).timed("purging hashes").await;
        }
        let hash_age_min = with_hashes.then_some(HASH_AGE_MIN.max(self.statement_max() * 2).as_secs_f64());
        slice.bind(hash_age_min).bind(RULES.as_slice()).fetch_one(&self.claims).timed("deleting segments").await
    }

    /// Deletes the lists of a step, except for their `unvisited` partitions, which stay due.
    pub async fn finish_step(&self, what: Aged, step: &Step, unvisited: &[i64]) -> StoreResult<()> {
        let keys: Keys = step.lists.iter().collect();
        sqlx::query(sql_file!("finish_step"))
            .bind(what.kind())
            .bind(keys.queues)
            .bind(keys.oldest_at)
            .bind(keys.ids)
            .bind(unvisited)
            .execute(&self.claims)
            .timed("taking lists")
            .await?;
        Ok(())
    }
}
