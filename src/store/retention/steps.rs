//! Finds the queues that are due for retention, and deletes their expired data in short transactions, called steps.
//!
//! `queen.retention_queues` stores the earliest time at which each queue can have expired data, and
//! `queen.log_age_lists` names the affected partitions (`docs/adr/retention.md`).
//!
//! Pushes must wait while a step has their partition locked, so a step holds its locks for only one statement and an
//! asynchronous commit. A deletion that is lost in a database crash is simply repeated.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use sqlx::Row;

use crate::ids::{PartitionId, QueueId};
use crate::store::catalog::positions::positions;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::retention::age_lists::{self, AgeList, Aged, DueQueue, Keys, TakenList, listed_partitions, share_of};
use crate::store::retention::windows::{completed_seconds, max_wait_seconds, retention_seconds, window_seconds};
use crate::store::{Connection, Store, newest};

/// The amount of data that retention has deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// The number of segments that each retention rule deleted, in the order of [`RULES`].
    pub segments: [u64; 3],
    /// The number of messages that each retention rule deleted.
    pub messages: [u64; 3],
    /// The rows deleted from `queen.log_txns`.
    pub hash_rows: u64,
}

impl Deleted {
    pub fn add(&mut self, other: Deleted) {
        for rule in 0..3 {
            self.segments[rule] += other.segments[rule];
            self.messages[rule] += other.messages[rule];
        }
        self.hash_rows += other.hash_rows;
    }
}

/// Limits on how much one retention transaction locks and deletes.
#[derive(Clone, Copy, Debug)]
pub struct StepBounds {
    /// The maximum number of partitions that are locked together.
    pub partitions_max: usize,
    /// The maximum number of rows to delete. It is divided among the partitions, each of which gets at least one row.
    pub rows_max: i64,
    /// The most payload bytes to delete, divided evenly among the partitions. The last row may exceed the limit. Large
    /// rows are slow to delete, because they have many TOAST chunks.
    pub bytes_max: i64,
}

/// The result of one transaction that deletes expired data.
#[derive(Clone, Debug, Default)]
pub struct Step {
    pub deleted: Deleted,
    /// How long the transaction kept its partitions locked.
    pub held: Duration,
    /// Partitions that were skipped because they were locked, each with its row of `queen.log_age_lists`.
    pub busy: Vec<(AgeList, PartitionId)>,
    /// The rows of `queen.log_age_lists` that still list unprocessed partitions, because the transaction reached its
    /// limit on partitions.
    pub unfinished: Vec<AgeList>,
}

/// The names of the three retention rules in `queen.retention_history`, in the order of the arrays in [`Deleted`].
pub const RULES: [&str; 3] = ["completed_retention", "retention", "max_wait_time_eviction"];

/// Selects the queues that retention should check now, most overdue first. `token` is `check_at` in microseconds.
/// `RESCHEDULE` compares it with the current value to detect a concurrent change.
const DUE_QUEUES: &str = "SELECT queue_id, (extract(epoch FROM check_at) * 1000000)::bigint AS token, \
      extract(epoch FROM statement_timestamp() - check_at)::float8 AS overdue \
    FROM queen.retention_queues WHERE kind = $1 AND check_at <= statement_timestamp() \
      AND (SELECT fenced FROM queen.queues WHERE id = queue_id) IS NOT TRUE ORDER BY check_at LIMIT $2";

/// Sets each queue's next retention check to the time when its oldest data can expire, which may be in the past. A
/// queue without a retention period gets `infinity`, and the row of a deleted queue is removed. Locked rows are skipped
/// to avoid deadlocks, so those queues are simply checked again.
const RESCHEDULE: &str = concat!(
    "WITH seen AS MATERIALIZED ( \
       SELECT u.* FROM (SELECT *, $1::smallint AS kind FROM unnest($2::int[], $3::bigint[]) AS u (queue_id, token) OFFSET 0) u \
       CROSS JOIN LATERAL (SELECT FROM queen.retention_queues WHERE queue_id = u.queue_id AND kind = u.kind FOR UPDATE SKIP LOCKED) r), \
     gone AS (DELETE FROM queen.retention_queues r USING seen s WHERE r.queue_id = ANY (ARRAY[s.queue_id]) AND r.kind = ANY (ARRAY[s.kind]) \
       AND NOT EXISTS (SELECT 1 FROM queen.queues q WHERE q.id = s.queue_id)) \
     UPDATE queen.retention_queues r SET check_at = coalesce(n.at, 'infinity') FROM ( \
       SELECT s.queue_id, s.kind, s.token, CASE WHEN w.seconds IS NOT NULL THEN greatest( \
           least(f.oldest_at, statement_timestamp()) + make_interval(secs => w.seconds), \
           CASE WHEN f.oldest_at IS NULL OR f.oldest_at + make_interval(secs => w.seconds) > statement_timestamp() \
             THEN statement_timestamp() + make_interval(secs => \
               CASE WHEN q.max_wait_time_seconds > 0 THEN least($4, 2) ELSE $4 END) END) END AS at \
       FROM seen s JOIN queen.queues q ON q.id = ANY (ARRAY[s.queue_id]) \
       CROSS JOIN LATERAL (SELECT ",
    window_seconds!("$1"),
    " AS seconds) w \
       LEFT JOIN LATERAL (SELECT a.oldest_at FROM queen.log_age_lists a WHERE a.kind = $1 AND a.queue_id = q.id \
         ORDER BY a.oldest_at LIMIT 1) f ON true) n \
     WHERE r.queue_id = ANY (ARRAY[n.queue_id]) AND r.kind = ANY (ARRAY[n.kind]) \
       AND n.token = CASE WHEN isfinite(r.check_at) THEN (extract(epoch FROM r.check_at) * 1000000)::bigint END"
);

/// SQL for the time from which the age of a segment or a row of hashes counts. This is its commit time, unless a wrong
/// clock has put that in the future.
macro_rules! aged_from {
    () => {
        " CASE WHEN created_at > p.at THEN queen.aged_from(created_at, xmin) ELSE created_at END AS created_at "
    };
}

/// Deletes the expired segments at the start of each partition in `$1`. The partitions must be locked. Returns the
/// numbers of deleted segments and messages for each retention rule.
///
/// Some old segments are kept only because a consumer group has not consumed them yet. Their partition is checked again
/// at growing intervals, and at the latest when they reach the queue's maximum age.
///
/// The consumer group of the web console's test page is ignored. Otherwise a test could cause the deletion of messages
/// that no real group has read.
const DELETE_SEGMENTS: &str = concat!(
    "WITH p AS MATERIALIZED ( \
       SELECT p.id, p.place, p.queue_id, p.log_start, q.tenant, now.at, w.*, \
         now.at - make_interval(secs => w.completed) AS completed_before, \
         now.at - make_interval(secs => w.aged) AS aged_before, \
         now.at - make_interval(secs => w.waited) AS waited_before, \
         CASE WHEN w.completed IS NOT NULL THEN (SELECT min(c.committed) FILTER (WHERE c.group_id IS DISTINCT FROM \
           (SELECT t.id FROM queen.consumer_groups t WHERE t.queue_id = p.queue_id AND t.name = '__console_test__' LIMIT 1)) FROM ",
    positions!(),
    " c) END AS slowest \
       FROM",
    listed_partitions!(),
    "JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id]) \
       CROSS JOIN (SELECT clock_timestamp() AS at) now \
       CROSS JOIN LATERAL (SELECT ",
    completed_seconds!(),
    " AS completed, ",
    retention_seconds!(),
    " AS aged, ",
    max_wait_seconds!(),
    " AS waited) w), \
     walked AS MATERIALIZED ( \
       SELECT p.id, s.base_offset, s.base_offset + s.message_count - 1 AS last, s.message_count, \
         sum(s.payload_bytes::bigint) OVER (PARTITION BY p.id ORDER BY s.base_offset) - s.payload_bytes AS bytes_before, \
         CASE WHEN s.created_at < p.completed_before AND s.base_offset + s.message_count - 1 <= p.slowest THEN 1 \
              WHEN s.created_at < p.aged_before THEN 2 WHEN s.created_at < p.waited_before THEN 3 END AS rule \
       FROM p CROSS JOIN LATERAL ( \
         SELECT s.base_offset, s.message_count, s.payload_bytes,",
    aged_from!(),
    "FROM queen.log_segments s \
         WHERE s.partition_id = p.id AND s.base_offset >= p.log_start ORDER BY s.base_offset LIMIT $2) s), \
     kept AS (SELECT id, min(base_offset) AS first FROM walked WHERE rule IS NULL OR bytes_before > $3 GROUP BY id), \
     doomed AS MATERIALIZED (SELECT w.* FROM walked w LEFT JOIN kept k USING (id) \
       WHERE k.first IS NULL OR w.base_offset < k.first), \
     deleted AS (DELETE FROM queen.log_segments s USING doomed d \
       WHERE s.partition_id = ANY (ARRAY[d.id]) AND s.base_offset = d.base_offset), \
     started AS (SELECT p.id, p.place, coalesce(max(d.last) + 1, p.log_start) AS log_start FROM p LEFT JOIN doomed d USING (id) \
       GROUP BY p.id, p.place, p.log_start), \
     moved AS (UPDATE queen.log_partitions l SET log_start = s.log_start FROM started s \
       WHERE l.ctid = s.place AND l.log_start < s.log_start), \
     history AS (INSERT INTO queen.retention_history (tenant, queue_id, partition_id, partitions, kind, messages) \
       SELECT p.tenant, p.queue_id, CASE WHEN count(DISTINCT p.id) = 1 THEN min(p.id) END, count(DISTINCT p.id), \
         ($4::text[])[d.rule], sum(d.message_count) \
       FROM doomed d JOIN p USING (id) GROUP BY p.tenant, p.queue_id, d.rule), \
     next AS MATERIALIZED ( \
       SELECT s.id, p.queue_id, p.at, least(p.completed, p.aged, p.waited) AS least_window, f.created_at, \
         CASE WHEN w.id IS NOT NULL AND w.rule IS NULL AND f.created_at < p.completed_before \
         THEN least(p.at + least(greatest((p.at - f.created_at - make_interval(secs => p.completed)) / 2, \
               interval '10 seconds'), interval '1 hour'), \
             f.created_at + make_interval(secs => p.aged), f.created_at + make_interval(secs => p.waited)) \
           - make_interval(secs => least(p.completed, p.aged, p.waited)) \
         ELSE f.created_at END AS oldest_at \
       FROM started s JOIN p USING (id) LEFT JOIN LATERAL ( \
         SELECT f.base_offset,",
    aged_from!(),
    "FROM queen.log_segments f \
         WHERE f.partition_id = s.id AND f.base_offset >= s.log_start ORDER BY f.base_offset LIMIT 1) f ON true \
       LEFT JOIN walked w ON w.id = s.id AND w.base_offset = f.base_offset), \
     finished AS (DELETE FROM queen.log_age_lists l \
       USING (SELECT *, 0::smallint AS kind FROM unnest($5::int[], $6::timestamptz[], $7::bigint[]) \
         AS u (queue_id, oldest_at, id) OFFSET 0) u \
       WHERE l.kind = ANY (ARRAY[u.kind]) AND l.queue_id = ANY (ARRAY[u.queue_id]) AND l.oldest_at = u.oldest_at AND l.id = u.id), \
     listed AS (INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids) \
       SELECT 0, n.queue_id, min(n.oldest_at), array_agg(n.id ORDER BY n.id) FROM next n \
       WHERE n.created_at IS NOT NULL GROUP BY n.queue_id, ",
    share_of!("extract(epoch FROM n.oldest_at - n.at)::float8 + n.least_window"),
    "), \
     noted AS (INSERT INTO queen.empty_partitions (partition_id, look_at) \
       SELECT n.id, clock_timestamp() + interval '1 day' FROM next n WHERE n.created_at IS NULL ORDER BY n.id \
       ON CONFLICT (partition_id) DO NOTHING) \
     SELECT rule::bigint, count(*) AS segments, sum(message_count)::bigint AS messages FROM doomed GROUP BY rule"
);

const DELETE_HASHES: &str = concat!(
    "WITH p AS MATERIALIZED ( \
       SELECT p.id, p.place, p.queue_id, p.txns_start, now.at, w.seconds, now.at - make_interval(secs => w.seconds) AS purged_before \
       FROM",
    listed_partitions!(),
    "JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id]) \
       CROSS JOIN (SELECT clock_timestamp() AS at) now CROSS JOIN LATERAL (SELECT ",
    window_seconds!("1"),
    " AS seconds) w), \
     doomed AS MATERIALIZED ( \
       SELECT p.id, t.base_offset, t.base_offset + octet_length(t.hashes) / 16 AS after \
       FROM p CROSS JOIN LATERAL ( \
         SELECT t.*, sum(octet_length(t.hashes)) OVER (ORDER BY t.base_offset) - octet_length(t.hashes) AS bytes_before, \
           max(t.created_at) OVER (ORDER BY t.base_offset) AS newest_at \
         FROM (SELECT base_offset, hashes,",
    aged_from!(),
    "FROM queen.log_txns t \
           WHERE t.partition_id = p.id AND t.base_offset >= p.txns_start ORDER BY t.base_offset LIMIT $2) t) t \
       WHERE t.newest_at < p.purged_before AND t.bytes_before <= $3), \
     deleted AS (DELETE FROM queen.log_txns t USING doomed d \
       WHERE t.partition_id = ANY (ARRAY[d.id]) AND t.base_offset = d.base_offset), \
     started AS (SELECT p.id, p.place, coalesce(max(d.after), p.txns_start) AS txns_start FROM p LEFT JOIN doomed d USING (id) \
       GROUP BY p.id, p.place, p.txns_start), \
     moved AS (UPDATE queen.log_partitions l SET txns_start = s.txns_start FROM started s \
       WHERE l.ctid = s.place AND l.txns_start < s.txns_start), \
     next AS MATERIALIZED (SELECT s.id, f.created_at FROM started s JOIN p USING (id) CROSS JOIN LATERAL ( \
         SELECT",
    aged_from!(),
    "FROM queen.log_txns f WHERE f.partition_id = s.id AND f.base_offset >= s.txns_start \
         ORDER BY f.base_offset LIMIT 1) f), \
     finished AS (DELETE FROM queen.log_age_lists l \
       USING (SELECT *, 1::smallint AS kind FROM unnest($4::int[], $5::timestamptz[], $6::bigint[]) \
         AS u (queue_id, oldest_at, id) OFFSET 0) u \
       WHERE l.kind = ANY (ARRAY[u.kind]) AND l.queue_id = ANY (ARRAY[u.queue_id]) AND l.oldest_at = u.oldest_at AND l.id = u.id), \
     listed AS (INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids) \
       SELECT 1, p.queue_id, min(n.created_at), array_agg(n.id ORDER BY n.id) FROM next n JOIN p USING (id) \
       GROUP BY p.queue_id, ",
    share_of!("extract(epoch FROM n.created_at - p.at)::float8 + p.seconds"),
    ") \
     SELECT count(*) FROM doomed"
);

impl Store {
    /// Finds the queues that may hold expired data of this kind, most overdue first.
    pub async fn due_queues(&self, what: Aged, queues_max: i64) -> StoreResult<Vec<DueQueue>> {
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

    /// Schedules each queue's next retention check, unless the queue's options have changed since `due_queues` returned
    /// it. If nothing is left to delete, the check is at least `interval` away. For a queue with `maxWaitTimeSeconds`,
    /// `interval` is capped at 2 seconds.
    pub async fn reschedule_queues(&self, what: Aged, queues: &[DueQueue], interval: Duration) -> StoreResult<()> {
        let (ids, tokens): (Vec<i32>, Vec<i64>) = queues.iter().map(|due| (due.queue.0, due.token)).unzip();
        sqlx::query(RESCHEDULE)
            .bind(what.kind())
            .bind(ids)
            .bind(tokens)
            .bind(interval.as_secs_f64())
            .execute(&self.claims)
            .timed("rescheduling queues")
            .await?;
        Ok(())
    }

    /// Deletes expired data from the partitions in `lists`, except `skipped`, in one short transaction. Anything that
    /// is locked is left for later, because waiting would keep the other partitions locked.
    pub async fn delete_aged(
        &self,
        what: Aged,
        lists: &[AgeList],
        skipped: &HashSet<PartitionId>,
        bounds: StepBounds,
    ) -> StoreResult<Step> {
        let mut tx = self.claims.begin().timed("begin of retention").await?;
        let taken = age_lists::take(&mut tx, what, lists).await?;
        let mut seen = HashSet::new();
        let mut wanted: Vec<i64> = taken
            .iter()
            .flat_map(|taken| &taken.partitions)
            .copied()
            .filter(|id| !skipped.contains(&PartitionId(*id)) && seen.insert(*id))
            .collect();
        let later: HashSet<i64> =
            wanted.split_off(bounds.partitions_max.max(1).min(wanted.len())).into_iter().collect();
        if wanted.is_empty() {
            return Ok(Step::default());
        }
        let locked = lock(&mut tx, &wanted, true).await?;
        let started = Instant::now();
        let mut busy: HashSet<i64> = HashSet::new();
        if locked.len() < wanted.len() {
            let unlocked: Vec<i64> = wanted.iter().filter(|id| !locked.contains(id)).copied().collect();
            busy.extend(existing(&mut tx, &unlocked).await?);
        }
        let done: Vec<i64> = wanted.into_iter().filter(|id| !busy.contains(id)).collect();
        let mut step = Step::default();
        for taken in &taken {
            let of_list = |ids: &HashSet<i64>| taken.partitions.iter().any(|id| ids.contains(id));
            step.unfinished.extend(of_list(&later).then_some(taken.list));
            step.busy.extend(
                taken.partitions.iter().filter(|id| busy.contains(id)).map(|id| (taken.list, PartitionId(*id))),
            );
        }
        if done.is_empty() {
            return Ok(step);
        }
        step.deleted = delete(&mut tx, what, &taken, &locked, &done, bounds).await?;
        tx.commit().timed("commit of retention").await?;
        step.held = started.elapsed();
        Ok(step)
    }

    /// Deletes expired data from a single partition, waiting for its lock if necessary. Does nothing if `list`, a row
    /// of `queen.log_age_lists`, no longer names the partition.
    pub async fn delete_aged_alone(
        &self,
        what: Aged,
        list: AgeList,
        partition: PartitionId,
        bounds: StepBounds,
    ) -> StoreResult<Deleted> {
        let mut tx = self.claims.begin().timed("begin of retention").await?;
        let locked = lock(&mut tx, &[partition.0], false).await?;
        let taken = age_lists::take(&mut tx, what, &[list]).await?;
        if !taken.iter().any(|taken| taken.partitions.contains(&partition.0)) {
            return Ok(Deleted::default());
        }
        let deleted = delete(&mut tx, what, &taken, &locked, &[partition.0], bounds).await?;
        tx.commit().timed("commit of retention").await?;
        Ok(deleted)
    }
}

/// Deletes expired data from the `locked` partitions, and schedules their next check.
///
/// `done` holds the ids in `locked` and those of partitions that no longer exist. These ids are removed from `taken`,
/// the rows of `queen.log_age_lists` that this transaction processes.
async fn delete(
    tx: &mut Connection,
    what: Aged,
    taken: &[TakenList],
    locked: &[i64],
    done: &[i64],
    bounds: StepBounds,
) -> StoreResult<Deleted> {
    let touched = taken.iter().filter(|taken| taken.partitions.iter().any(|id| done.contains(id)));
    let (finished, shortened): (Vec<&TakenList>, Vec<&TakenList>) =
        touched.partition(|taken| taken.partitions.iter().all(|id| done.contains(id)));
    let finished: Keys = finished.into_iter().map(|taken| &taken.list).collect();
    if !shortened.is_empty() {
        let lists: Vec<AgeList> = shortened.into_iter().map(|taken| taken.list).collect();
        age_lists::shorten(tx, what, &lists, done).await?;
    }
    let partitions = locked.len().max(1) as i64;
    let rows_max = (bounds.rows_max / partitions).max(1);
    let bytes_max = bounds.bytes_max / partitions;
    let mut deleted = Deleted::default();
    match what {
        Aged::Segments => {
            let rows: Vec<(i64, i64, i64)> = sqlx::query_as(DELETE_SEGMENTS)
                .bind(locked)
                .bind(rows_max)
                .bind(bytes_max)
                .bind(RULES.as_slice())
                .bind(finished.queues)
                .bind(finished.oldest_at)
                .bind(finished.ids)
                .fetch_all(tx)
                .timed("deleting segments")
                .await?;
            for (rule, segments, messages) in rows {
                let Some(at) = usize::try_from(rule - 1).ok().filter(|at| *at < RULES.len()) else { continue };
                deleted.segments[at] = segments.unsigned_abs();
                deleted.messages[at] = messages.unsigned_abs();
            }
        }
        Aged::Hashes => {
            let rows: i64 = sqlx::query_scalar(DELETE_HASHES)
                .bind(locked)
                .bind(rows_max)
                .bind(bytes_max)
                .bind(finished.queues)
                .bind(finished.oldest_at)
                .bind(finished.ids)
                .fetch_one(tx)
                .timed("purging hashes")
                .await?;
            deleted.hash_rows = rows.unsigned_abs();
        }
    }
    Ok(deleted)
}

/// Locks the existing partitions in id order, with the same lock mode as a push.
async fn lock(tx: &mut Connection, ids: &[i64], skip_locked: bool) -> StoreResult<Vec<i64>> {
    let sql = if skip_locked {
        // Finds the row first and then locks it by `ctid`. An index scan with `SKIP LOCKED` would continue through all
        // old versions of a locked row.
        concat!(
            "SELECT p.id FROM",
            listed_partitions!(),
            "CROSS JOIN LATERAL (SELECT FROM queen.log_partitions WHERE ctid = p.place FOR NO KEY UPDATE SKIP LOCKED) l"
        )
    } else {
        concat!(
            "SELECT p.id FROM (SELECT unnest($1::bigint[]) AS id ORDER BY 1) u \
             CROSS JOIN LATERAL (SELECT id FROM queen.log_partitions WHERE",
            newest!("id", "u.id"),
            "FOR NO KEY UPDATE) p"
        )
    };
    sqlx::query_scalar(sql).bind(ids).fetch_all(tx).timed("locking partitions").await
}

/// Returns the partition ids in `ids` that still exist.
async fn existing(tx: &mut Connection, ids: &[i64]) -> StoreResult<Vec<i64>> {
    let sql = concat!("SELECT p.id FROM", listed_partitions!());
    sqlx::query_scalar(sql).bind(ids).fetch_all(tx).timed("locking partitions").await
}
