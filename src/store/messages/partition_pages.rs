//! Reading a queue's partitions page by page, and the scan for those in which a consumer group has unread messages.

use sqlx::{FromRow, Row};

use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use crate::store::catalog::positions::position_part;
use crate::store::error::{During, StoreResult, Timed};

/// A subquery `p` for one page of the partitions of queue `$1`, in name order. It returns up to `$3` partitions after
/// the name `$2`, or from the start if `$2` is NULL.
macro_rules! page_of_partitions {
    () => {
        "(SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND name >= coalesce($2, '') AND name IS DISTINCT FROM $2 \
           ORDER BY name LIMIT $3) p "
    };
}

/// Builds a subquery `p` for one page of a queue's partitions, in descending name order. The page starts below the name
/// `$before`, or at the highest name if that is NULL. If `$skips` is true, each partition is found by its own index
/// lookup, which avoids reading dead row versions.
macro_rules! descending_page {
    ($queue:literal, $before:literal, $limit:literal, $skips:literal) => {
        concat!(
            "(WITH RECURSIVE descent AS ( \
               (SELECT * FROM ((SELECT * FROM queen.log_partitions WHERE queue_id = ",
            $queue,
            " AND ",
            $before,
            " IS NULL ORDER BY name DESC) \
                  UNION ALL (SELECT * FROM queen.log_partitions WHERE queue_id = ",
            $queue,
            " AND name < ",
            $before,
            " ORDER BY name DESC)) f \
                LIMIT CASE WHEN ",
            $skips,
            " THEN 1 END) \
               UNION ALL \
               SELECT n.* FROM descent d CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions \
                 WHERE queue_id = d.queue_id AND name < d.name ORDER BY name DESC LIMIT 1) n WHERE ",
            $skips,
            ") \
             SELECT * FROM descent LIMIT ",
            $limit,
            ") p "
        )
    };
}

/// A condition that partition `p` may have unread messages for group `g`, whose cursor `c` may be NULL.
macro_rules! pending {
    () => {
        "p.last_offset >= p.log_start AND CASE WHEN c.partition_id IS NOT NULL THEN c.committed < p.last_offset \
           ELSE g.mode IS DISTINCT FROM 'new' \
             OR p.last_write_at >= queen.start_time(g.subscribed_at, g.registered_at) - interval '1 minute' END"
    };
}

pub(in crate::store) use {descending_page, page_of_partitions};

/// Builds a query that scans one page of the partitions of queue `$1`, with names between `$2` and `$5`. It returns the
/// number of partitions read, the last name read, and the ids of the partitions that may have unread messages for group
/// `$4`.
macro_rules! scan_statement {
    ($page:expr, $last:literal, $comparison:literal) => {
        concat!(
            "SELECT count(*), ",
            $last,
            ", array_agg(p.id ORDER BY p.name) FILTER (WHERE ",
            pending!(),
            ") FROM ",
            $page,
            "JOIN queen.consumer_groups g ON g.id = $4 ",
            position_part!(join_cursor),
            "WHERE coalesce(p.name ",
            $comparison,
            " $5, true)"
        )
    };
}

/// A partition, and whether a consumer group may have messages to pop from it.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct PartitionCandidate {
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    /// Whether the partition may have unread messages for the group.
    pub pending: bool,
}

/// The range of partition names that a paged scan of a queue has yet to read. Both bounds are exclusive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unscanned {
    after: Option<String>,
    before: Option<String>,
}

/// One page of the search for partitions in which a consumer group has unread messages.
#[derive(Clone, Debug, Default)]
pub struct PartitionPage {
    /// The number of partitions that were read.
    pub scanned: u64,
    pub rest: Unscanned,
    /// The partitions that may have unread messages for the group, in name order.
    pub pending: Vec<PartitionId>,
}

impl Store {
    /// Reads up to `limit` partitions of a queue, and returns those in which the group may have unread messages. The
    /// others are only counted, because there may be a million of them.
    ///
    /// Partitions are normally read in ascending name order. While vacuum cannot remove dead rows, they are read in
    /// descending order, because only a descending index scan can skip dead rows. The order may change between pages.
    pub async fn page_partitions(
        &self,
        queue: QueueId,
        group: GroupId,
        unscanned: &Unscanned,
        limit: i64,
    ) -> StoreResult<PartitionPage> {
        let mut rest = unscanned.clone();
        let (sql, start, end) = if self.has_old_versions() {
            let sql = scan_statement!(descending_page!("$1", "$2::text", "$3", "true"), "min(p.name)", ">");
            (sql, &mut rest.before, &unscanned.after)
        } else {
            (scan_statement!(page_of_partitions!(), "max(p.name)", "<"), &mut rest.after, &unscanned.before)
        };
        let (walked, last, pending): (i64, Option<String>, Option<Vec<i64>>) = sqlx::query_as(sql)
            .bind(queue.0)
            .bind(start.as_deref())
            .bind(limit)
            .bind(group.0)
            .bind(end.as_deref())
            .fetch_one(&self.pool)
            .timed("paging partitions")
            .await?;
        if last.is_some() {
            *start = last;
        }
        let pending = pending.unwrap_or_default().into_iter().map(PartitionId).collect();
        Ok(PartitionPage { scanned: walked.unsigned_abs(), rest, pending })
    }

    /// Returns those of the partitions in which the group may have unread messages, in the given order.
    pub async fn pending_among(&self, group: GroupId, partitions: &[PartitionId]) -> StoreResult<Vec<PartitionId>> {
        let pending: Vec<i64> = sqlx::query_scalar(concat!(
            "WITH g AS MATERIALIZED (SELECT * FROM queen.consumer_groups WHERE id = $1) \
             SELECT p.id FROM g CROSS JOIN unnest($2::bigint[]) WITH ORDINALITY AS u (id, nth) \
             CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions WHERE",
            crate::store::newest!("id", "u.id"),
            ") p ",
            position_part!(join_cursor),
            "WHERE p.queue_id = g.queue_id AND ",
            pending!(),
            " ORDER BY u.nth"
        ))
        .bind(group.0)
        .bind(partitions.iter().map(|partition| partition.0).collect::<Vec<_>>())
        .fetch_all(&self.pool)
        .timed("paging partitions")
        .await?;
        Ok(pending.into_iter().map(PartitionId).collect())
    }

    /// Returns the first `each` partitions of every given queue, by name, and whether the group may have unread
    /// messages in them.
    pub async fn first_partitions(
        &self,
        groups: &[(QueueId, GroupId)],
        each: i64,
    ) -> StoreResult<Vec<(GroupId, PartitionCandidate)>> {
        let (queues, groups): (Vec<i32>, Vec<i32>) = groups.iter().map(|(queue, group)| (queue.0, group.0)).unzip();
        let rows = sqlx::query(concat!(
            "SELECT u.group_id, p.id, ",
            pending!(),
            " AS pending \
             FROM unnest($1::int[], $2::int[]) AS u (queue_id, group_id) \
             CROSS JOIN LATERAL ( \
               SELECT *, u.group_id FROM queen.log_partitions WHERE queue_id = u.queue_id ORDER BY name LIMIT $3) p \
             JOIN queen.consumer_groups g ON g.id = ANY (ARRAY[u.group_id]) \
             LEFT JOIN queen.log_consumers c ON c.partition_id = ANY (ARRAY[p.id]) AND c.group_id = p.group_id"
        ))
        .bind(queues)
        .bind(groups)
        .bind(each)
        .fetch_all(&self.pool)
        .timed("paging partitions")
        .await?;
        rows.iter()
            .map(|row| Ok((GroupId(row.try_get("group_id")?), PartitionCandidate::from_row(row)?)))
            .collect::<Result<_, _>>()
            .during("paging partitions")
    }
}
