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
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partitions::LockedPartition;
use crate::store::messages::segments::{AppendTx, Span};
use crate::store::statement::sql_file;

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

impl AppendTx {
    /// Returns one entry for each dead letter and destination. The caller must have locked both.
    pub async fn plan_replays(&mut self, replays: &[(Uuid, &LockedPartition)]) -> StoreResult<Vec<PlannedReplay>> {
        sqlx::query_as(sql_file!("plan_replays"))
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
            let skip = with_places(sql_file!("skip_replays")).bind(None::<Vec<i32>>).bind(None::<Vec<Uuid>>);
            skip.execute(&mut *self.tx).timed(STATEMENT).await?;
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
        let queues: Vec<i32> = sqlx::query_scalar(sql_file!("skip_replays"))
            .bind(skips.iter().map(|skip| skip.partition.0).collect::<Vec<_>>())
            .bind(skips.iter().map(|skip| skip.offset.0).collect::<Vec<_>>())
            .bind(None::<Vec<Option<&str>>>)
            .bind(skips.iter().map(|skip| skip.group.0).collect::<Vec<_>>())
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
        sqlx::query_as(sql_file!("check_replays")).bind(rows_max).fetch_all(&self.claims).timed(STATEMENT).await
    }

    /// The time until `check_group_replays` next has work. `None` if the log has no replays.
    pub async fn next_group_replay_check(&self) -> StoreResult<Option<Duration>> {
        let sql = "SELECT date_part('epoch', check_at - clock_timestamp()) FROM queen.group_replays ORDER BY check_at LIMIT 1";
        let seconds: Option<f64> = sqlx::query_scalar(sql).fetch_optional(&self.pool).timed(STATEMENT).await?;
        Ok(seconds.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default()))
    }
}
