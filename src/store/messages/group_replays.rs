//! Records the messages that replay a dead letter, and moves cursors past those that are hidden from their group. A
//! replay for a single consumer group is hidden from all others. A replay for all groups is hidden from the conflating
//! ones if it is *superseded*, which means that its partition had a later message than the dead letter's. Any
//! replay is also hidden from a group that was rewound over its original (`admin/functions/rewinds.sql`).
//!
//! The statements here leave locked cursors alone, so they cannot deadlock with acks. A periodic check or the group's
//! next pop moves such a cursor later.

use std::time::Duration;

use sqlx::FromRow;
use uuid::Uuid;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId};
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::{AppendTx, Span};
use crate::store::{Store, newest};

const STATEMENT: &str = "group replays";

/// A stored message that replays a dead letter, or the placeholder of a removed message.
#[derive(Clone, Debug)]
pub struct GroupReplay {
    pub partition: PartitionId,
    pub offset: Offset,
    /// The only group that may receive the message.
    pub group_name: Option<String>,
    pub lineage: Lineage,
}

/// How a replay relates to the other messages of the partition that receives it.
#[derive(Clone, Debug, Default, FromRow)]
pub struct Lineage {
    /// The group of the dead letter, and the offset of the job before its first replay. `None` in another partition.
    pub failed_group: Option<String>,
    pub first_offset: Option<i64>,
    pub is_superseded: bool,
}

/// A dead letter that is about to be replayed into a locked partition.
#[derive(Clone, Debug, FromRow)]
pub struct PlannedReplay {
    /// Whether the dead letter's group uses conflation on the destination queue.
    pub conflates: bool,
    #[sqlx(flatten)]
    pub lineage: Lineage,
}

/// A cursor that must skip its next message, because that message was replayed for a different consumer group.
#[derive(Clone, Copy, Debug, FromRow)]
pub struct Skip {
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    #[sqlx(rename = "group_id", try_from = "i32")]
    pub group: GroupId,
    #[sqlx(rename = "log_offset", try_from = "i64")]
    pub offset: Offset,
    /// The caller's own lease on the cursor, which is released. A cursor with any other live lease is not moved.
    #[sqlx(skip)]
    pub lease: Option<LeaseId>,
}

/// SQL that moves cursors past messages that were replayed for a different consumer group. Returns the queue of each
/// moved cursor.
///
/// The query `$cursors` returns rows of (partition, group, offset to skip, lease). A cursor moves only if that offset
/// is still its next message. If more such messages follow directly, it skips up to 10,000 of them too.
///
/// A lease can span skipped messages, so the cursor's retry count, retry delay and expired lease belong to a later
/// message, and are kept. As in a claim, the count is reset if retention has deleted its message. It is also reset if a
/// skipped message was removed under the group's lease, because the consumer may have failed it afterwards. If the
/// next message is the one that failed, that delivery counts as its first attempt.
macro_rules! skip_sql {
    ($cursors:literal) => {
        concat!(
            "WITH u (partition_id, group_id, first, worker_id) AS MATERIALIZED (", $cursors, "), \
             held AS MATERIALIZED ( \
               SELECT l.place, u.first, u.worker_id, r.last, g.queue_id FROM u \
               CROSS JOIN LATERAL (SELECT name, conflation, queue_id FROM queen.consumer_groups WHERE id = u.group_id AND NOT fenced OFFSET 0) g \
               CROSS JOIN LATERAL (SELECT log_start FROM queen.log_partitions WHERE", newest!("id", "u.partition_id"), ") p \
               CROSS JOIN LATERAL (SELECT ctid AS place FROM queen.log_consumers \
                 WHERE greatest(committed + 1, p.log_start) = u.first AND handed_out IS NULL \
                   AND (worker_id IS NULL OR worker_id = u.worker_id OR lease_expires_at <= clock_timestamp()) \
                   AND partition_id = u.partition_id AND", newest!("group_id", "u.group_id"), "FOR NO KEY UPDATE SKIP LOCKED) l \
               CROSS JOIN LATERAL ( \
                 WITH RECURSIVE run (last) AS ( \
                   SELECT u.first UNION ALL \
                   SELECT run.last + 1 FROM run WHERE run.last < u.first + 10000 AND ( \
                     SELECT coalesce(queen.hides(group_name, hidden_from, g.name), is_superseded AND g.conflation) FROM queen.group_replays \
                     WHERE partition_id = u.partition_id AND log_offset = run.last + 1)) \
                 SELECT max(last) AS last FROM run WHERE l.place IS NOT NULL) r) \
             UPDATE queen.log_consumers c SET committed = h.last, total_consumed = c.total_consumed + (h.last - c.committed), \
               batch_retry_count = CASE WHEN h.first > c.committed + 1 OR EXISTS (SELECT FROM queen.group_replays \
                   WHERE partition_id = c.partition_id AND log_offset BETWEEN h.first AND h.last AND c.group_id = ANY (leased_to)) \
                 THEN 0 ELSE c.batch_retry_count END, \
               expired_ends = CASE WHEN c.batch_end > h.last AND c.worker_id IS DISTINCT FROM h.worker_id \
                   AND NOT queen.is_auto_ack_lease(c.worker_id) \
                 THEN c.expired_ends || c.batch_end ELSE c.expired_ends END, \
               batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, \
               lease_acquired_at = CASE WHEN c.not_before IS NOT NULL THEN c.lease_acquired_at END, \
               last_error = CASE WHEN queen.error_offset(c.last_error) > h.last THEN c.last_error END, \
               (attempts, attempt_start, attempt_end) = (SELECT 1, h.last + 1, h.last + 1 \
                 WHERE c.batch_retry_count > 0 AND queen.error_offset(c.last_error) = h.last + 1) \
             FROM held h WHERE c.ctid = h.place RETURNING h.queue_id"
        )
    };
}

// Checks up to `$1` messages that were replayed for a single group. Returns the cursors of other groups that have
// reached one of these messages and must skip it.
//
// A message that some group has not reached yet is checked again at growing intervals. For consecutive replayed
// messages, this applies only to the first, because a cursor skips them together. All other replayed messages are
// checked daily, in case a cursor has moved backwards or retention has deleted the message.
const CHECK: &str = concat!(
    "WITH due AS MATERIALIZED ( \
       SELECT ctid AS place, partition_id, log_offset, group_name, hidden_from, is_superseded, noted_at FROM queen.group_replays \
       WHERE check_at <= statement_timestamp() ORDER BY check_at LIMIT $1 FOR UPDATE SKIP LOCKED), \
     stored AS MATERIALIZED ( \
       SELECT d.*, p.id, p.queue_id, p.log_start, p.last_offset, p.last_write_at \
       FROM due d CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions WHERE",
    newest!("id", "d.partition_id"),
    ") p WHERE p.log_start <= d.log_offset OR (SELECT fenced FROM queen.queues WHERE id = p.queue_id)), \
     behind AS MATERIALIZED ( \
       SELECT p.place, p.partition_id, p.log_offset, p.group_name, p.hidden_from, c.group_id, \
         greatest(c.committed + 1, p.log_start) = p.log_offset AS has_arrived \
       FROM stored p CROSS JOIN queen.positions(p.queue_id, p.id, p.log_start, p.last_offset, p.last_write_at) c WHERE c.committed < p.log_offset \
         AND (SELECT coalesce(queen.hides(p.group_name, p.hidden_from, name), conflation AND p.is_superseded) FROM queen.consumer_groups WHERE id = c.group_id)), \
     awaited AS MATERIALIZED ( \
       SELECT place FROM behind b WHERE has_arrived OR NOT coalesce(( \
         SELECT group_name IS NOT DISTINCT FROM b.group_name AND hidden_from IS NOT DISTINCT FROM b.hidden_from FROM queen.group_replays \
         WHERE partition_id = b.partition_id AND log_offset = b.log_offset - 1), group_name IS NULL AND hidden_from IS NULL)), \
     postponed AS ( \
       UPDATE queen.group_replays r SET check_at = statement_timestamp() + CASE WHEN r.ctid IN (SELECT place FROM awaited) \
         THEN least(greatest((statement_timestamp() - r.noted_at) / 2, interval '200 milliseconds'), interval '1 day') \
         ELSE interval '1 day' END \
       WHERE r.ctid = ANY (ARRAY(SELECT place FROM stored))), \
     deleted AS ( \
       DELETE FROM queen.group_replays WHERE ctid = ANY (ARRAY(SELECT place FROM due EXCEPT SELECT place FROM stored))) \
     SELECT partition_id, group_id, log_offset FROM behind b \
     WHERE has_arrived AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = b.group_id)"
);

// Offsets have no gaps, so an offset without a row in `queen.group_replays` is a message that a producer has pushed. In
// another partition than the dead letter's own, the commit times decide which messages are later.
const PLAN: &str = concat!(
    "SELECT (SELECT conflation FROM queen.consumer_groups WHERE queue_id = u.queue_id AND name = d.group_name) IS TRUE AS conflates, \
       CASE WHEN d.partition_id = u.partition_id THEN d.group_name END AS failed_group, \
       CASE WHEN d.partition_id = u.partition_id THEN coalesce(earlier.first_offset, d.log_offset) END AS first_offset, \
       (earlier.is_superseded IS TRUE OR ( \
         WITH RECURSIVE run (last, steps) AS ( \
           SELECT CASE WHEN d.partition_id = u.partition_id THEN d.log_offset ELSE ( \
             SELECT queen.last_skipped(id, log_start, last_offset, d.message_created_at + interval '1 microsecond', NULL, NULL) \
             FROM queen.log_partitions WHERE",
    newest!("id", "u.partition_id"),
    ") END, 0 UNION ALL \
           SELECT run.last + 1, run.steps + 1 FROM run WHERE run.steps < 10000 AND ( \
             SELECT true FROM queen.group_replays WHERE partition_id = u.partition_id AND log_offset = run.last + 1)) \
         SELECT max(last) < u.last_offset FROM run)) IS TRUE AS is_superseded \
     FROM unnest($1::uuid[], $2::int[], $3::bigint[], $4::bigint[]) WITH ORDINALITY AS u (id, queue_id, partition_id, last_offset, nth) \
     LEFT JOIN LATERAL (SELECT partition_id, log_offset, group_name, message_created_at FROM queen.dead_letters \
       WHERE id = u.id OFFSET 0) d ON true \
     LEFT JOIN LATERAL (SELECT first_offset, is_superseded FROM queen.group_replays \
       WHERE partition_id = u.partition_id AND log_offset = CASE WHEN d.partition_id = u.partition_id THEN d.log_offset END \
       OFFSET 0) earlier ON true \
     ORDER BY u.nth"
);

impl AppendTx {
    /// Returns one entry for each dead letter and destination. The caller must have locked both.
    pub async fn plan_replays(&mut self, replays: &[(Uuid, &LockedPartition)]) -> StoreResult<Vec<PlannedReplay>> {
        sqlx::query_as(PLAN)
            .bind(replays.iter().map(|(letter, _)| *letter).collect::<Vec<_>>())
            .bind(replays.iter().map(|(_, to)| to.key.queue.0).collect::<Vec<_>>())
            .bind(replays.iter().map(|(_, to)| to.id.0).collect::<Vec<_>>())
            .bind(replays.iter().map(|(_, to)| to.last_offset.0).collect::<Vec<_>>())
            .fetch_all(&mut *self.tx)
            .timed(STATEMENT)
            .await
    }

    /// Records these newly stored messages. If one is meant for a single consumer group, the other groups that have no
    /// backlog in the partition skip it in the same transaction. The remaining ones need only the daily check.
    pub async fn record_group_replays(&mut self, replays: &[GroupReplay]) -> StoreResult<()> {
        let insert = "INSERT INTO queen.group_replays (partition_id, log_offset, group_name, failed_group, first_offset, is_superseded, check_at) \
             SELECT *, now() + CASE WHEN group_name IS NULL THEN interval '1 day' ELSE interval '0' END \
             FROM unnest($1::bigint[], $2::bigint[], $3::text[], $4::text[], $5::bigint[], $6::bool[]) AS r (partition_id, log_offset, group_name)";
        let skip = skip_sql!(
            "SELECT r.partition_id, c.group_id, r.log_offset, NULL::uuid \
             FROM unnest($1::bigint[], $2::bigint[], $3::text[]) AS r (partition_id, log_offset, group_name) \
             CROSS JOIN LATERAL (SELECT group_id FROM queen.log_consumers WHERE partition_id = r.partition_id OFFSET 0) c \
             WHERE (SELECT name FROM queen.consumer_groups WHERE id = c.group_id) <> r.group_name"
        );
        let with_places = |sql: &'static str| {
            sqlx::query(sql)
                .bind(replays.iter().map(|replay| replay.partition.0).collect::<Vec<_>>())
                .bind(replays.iter().map(|replay| replay.offset.0).collect::<Vec<_>>())
                .bind(replays.iter().map(|replay| replay.group_name.as_deref()).collect::<Vec<_>>())
        };
        with_places(insert)
            .bind(replays.iter().map(|replay| replay.lineage.failed_group.as_deref()).collect::<Vec<_>>())
            .bind(replays.iter().map(|replay| replay.lineage.first_offset).collect::<Vec<_>>())
            .bind(replays.iter().map(|replay| replay.lineage.is_superseded).collect::<Vec<_>>())
            .execute(&mut *self.tx)
            .timed(STATEMENT)
            .await?;
        if replays.iter().any(|replay| replay.group_name.is_some()) {
            with_places(skip).execute(&mut *self.tx).timed(STATEMENT).await?;
        }
        Ok(())
    }
}

impl Store {
    /// Whether the queue has a consumer group with this name. `None` if it has no consumer groups at all.
    pub async fn has_group_named(&self, queue: QueueId, name: &str) -> StoreResult<Option<bool>> {
        let sql = "SELECT EXISTS (SELECT FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2) \
                   FROM queen.consumer_groups WHERE queue_id BETWEEN $1 AND $1 ORDER BY queue_id LIMIT 1";
        sqlx::query_scalar(sql).bind(queue.0).bind(name).fetch_optional(&self.pool).timed(STATEMENT).await
    }

    /// Moves cursors past messages that were replayed for a different group. Returns the queue of each moved cursor.
    pub async fn skip_group_replays(&self, skips: &[Skip]) -> StoreResult<Vec<QueueId>> {
        let queues: Vec<i32> =
            sqlx::query_scalar(skip_sql!("SELECT * FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::uuid[])"))
                .bind(skips.iter().map(|skip| skip.partition.0).collect::<Vec<_>>())
                .bind(skips.iter().map(|skip| skip.group.0).collect::<Vec<_>>())
                .bind(skips.iter().map(|skip| skip.offset.0).collect::<Vec<_>>())
                .bind(skips.iter().map(|skip| skip.lease.map(|lease| lease.0)).collect::<Vec<_>>())
                .fetch_all(&self.pool)
                .timed(STATEMENT)
                .await?;
        Ok(queues.into_iter().map(QueueId).collect())
    }

    /// Returns the offsets in each range that are hidden from its group, in ascending order.
    pub async fn hidden_offsets(&self, ranges: &[(GroupId, Span)]) -> StoreResult<Vec<Vec<Offset>>> {
        let query = sqlx::query_scalar(
            "SELECT queen.hidden_offsets(partition_id, group_id, low, high) FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::bigint[]) \
             WITH ORDINALITY AS u (partition_id, group_id, low, high, nth) ORDER BY nth",
        )
        .bind(ranges.iter().map(|(_, span)| span.partition.0).collect::<Vec<_>>())
        .bind(ranges.iter().map(|(group, _)| group.0).collect::<Vec<_>>())
        .bind(ranges.iter().map(|(_, span)| span.first.0).collect::<Vec<_>>())
        .bind(ranges.iter().map(|(_, span)| span.last.0).collect::<Vec<_>>());
        let hidden: Vec<Vec<i64>> = query.fetch_all(&self.claims).timed(STATEMENT).await?;
        Ok(hidden.into_iter().map(|offsets| offsets.into_iter().map(Offset).collect()).collect())
    }

    /// Moves back from `last` while the message before it is hidden from this conflating group, and returns the offset
    /// reached. The search goes back no further than `first`, and covers at most 10,000 messages.
    pub async fn start_of_group_replays(
        &self,
        partition: PartitionId,
        group_name: &str,
        (first, last): (Offset, Offset),
    ) -> StoreResult<Offset> {
        sqlx::query_scalar(
            "WITH RECURSIVE run (start) AS ( \
               SELECT $4::bigint UNION ALL \
               SELECT run.start - 1 FROM run WHERE run.start > greatest($3, $4 - 10000) AND ( \
                 SELECT coalesce(queen.hides(group_name, hidden_from, $2), is_superseded) FROM queen.group_replays \
                 WHERE partition_id = $1 AND log_offset = run.start - 1)) \
             SELECT min(start) FROM run",
        )
        .bind(partition.0)
        .bind(group_name)
        .bind(first.0)
        .bind(last.0)
        .fetch_one(&self.claims)
        .timed(STATEMENT)
        .await
        .map(Offset)
    }

    /// Schedules an immediate check of whether any group must skip these messages, which were replayed for a single
    /// group. Call this when another group is about to reach them.
    ///
    /// A check that is already running may have missed that group. The statement waits for such a check by locking the
    /// rows in key order.
    pub async fn expect_group_replays(&self, messages: &[(PartitionId, Offset)]) -> StoreResult<()> {
        sqlx::query(
            "WITH held AS MATERIALIZED ( \
               SELECT u.* FROM (SELECT * FROM unnest($1::bigint[], $2::bigint[]) ORDER BY 1, 2) AS u (partition_id, log_offset) \
               CROSS JOIN LATERAL (SELECT FROM queen.group_replays \
                 WHERE partition_id = u.partition_id AND log_offset = u.log_offset FOR UPDATE) l) \
             UPDATE queen.group_replays r SET noted_at = now(), check_at = now() FROM held h \
             WHERE r.partition_id = ANY (ARRAY[h.partition_id]) AND r.log_offset = h.log_offset",
        )
        .bind(messages.iter().map(|(partition, _)| partition.0).collect::<Vec<_>>())
        .bind(messages.iter().map(|(_, offset)| offset.0).collect::<Vec<_>>())
        .execute(&self.claims)
        .timed(STATEMENT)
        .await
        .map(drop)
    }

    /// Checks up to `rows_max` messages that were replayed for a single group. Returns the cursors of other groups that
    /// must now skip one of them. Also schedules the next checks, and forgets messages that have been deleted.
    pub async fn check_group_replays(&self, rows_max: i64) -> StoreResult<Vec<Skip>> {
        sqlx::query_as(CHECK).bind(rows_max).fetch_all(&self.claims).timed(STATEMENT).await
    }

    /// The time until `check_group_replays` next has work. `None` if the log has no replays.
    pub async fn next_group_replay_check(&self) -> StoreResult<Option<Duration>> {
        let sql = "SELECT date_part('epoch', check_at - clock_timestamp()) FROM queen.group_replays ORDER BY check_at LIMIT 1";
        let seconds: Option<f64> = sqlx::query_scalar(sql).fetch_optional(&self.pool).timed(STATEMENT).await?;
        Ok(seconds.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default()))
    }
}
