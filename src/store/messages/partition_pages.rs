//! Reading a queue's partitions page by page, and the scan for those in which a consumer group has unread messages.

use sqlx::{FromRow, Row};

use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};

const DURING: &str = "paging partitions";

/// Reads a page of the queue `$1` between the names `$2` and `$3`, from the top if `$6` is true. Returns the number of
/// partitions read, the last name, and the ids and times of the backlogs of the group `$5`.
const SCAN_PAGE: &str = "SELECT count(*), CASE WHEN $6 THEN min(p.name) ELSE max(p.name) END, \
       array_agg(p.id ORDER BY p.name) FILTER (WHERE p.since IS NOT NULL), array_agg(p.since ORDER BY p.name) FILTER (WHERE p.since IS NOT NULL) \
     FROM (SELECT p.id, p.name, b.since FROM (SELECT * FROM queen.consumer_groups WHERE id = $5 OFFSET 0) g, LATERAL ( \
         SELECT * FROM queen.ascending_page($1, $2, $4) WHERE NOT $6 AND coalesce(name < $3, true) UNION ALL \
         SELECT * FROM queen.descending_page($1, $3, $4, true) WHERE $6 AND coalesce(name > $2, true)) p \
       LEFT JOIN queen.backlog_in(g, p.id, p.log_start, p.last_offset, p.last_write_at, $7) b ON true OFFSET 0) p";

const PENDING_AMONG: &str = "SELECT p.id AS partition, b.since FROM (SELECT * FROM queen.consumer_groups WHERE id = $1 OFFSET 0) g, \
       unnest($2::bigint[]) WITH ORDINALITY AS u (id, nth), queen.partition_by_id(u.id) p, \
       queen.backlog_in(g, p.id, p.log_start, p.last_offset, p.last_write_at, $3) b \
     WHERE p.queue_id = g.queue_id ORDER BY u.nth";

const FIRST_PARTITIONS: &str = "SELECT u.group_id, p.id, b.since IS NOT NULL AS pending, coalesce(b.since, 0) AS since \
     FROM unnest($1::int[], $2::int[]) AS u (queue_id, group_id), \
       LATERAL (SELECT * FROM queen.consumer_groups WHERE id = u.group_id OFFSET 0) g, queen.ascending_page(u.queue_id, NULL, $3) p \
     LEFT JOIN queen.backlog_in(g, p.id, p.log_start, p.last_offset, p.last_write_at, true) b ON true OFFSET 0";

const OLDEST_PARTITIONS: &str = "SELECT DISTINCT id FROM (SELECT unnest(partition_ids) AS id FROM ( \
       SELECT partition_ids FROM queen.log_age_lists WHERE kind = 0 AND queue_id = $1 ORDER BY oldest_at LIMIT $2) l LIMIT $2) p";

/// A partition in which a consumer group may have unread messages.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Backlog {
    #[sqlx(try_from = "i64")]
    pub partition: PartitionId,
    /// When the first of them was stored, in milliseconds since 1970. That can cost a read of its segment, so without
    /// `is_dated` this is the time of the last write.
    pub since: i64,
}

/// A partition, and whether a consumer group may have messages to pop from it.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct PartitionCandidate {
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    pub pending: bool,
    since: i64,
}

impl PartitionCandidate {
    pub fn backlog(&self) -> Option<Backlog> {
        self.pending.then_some(Backlog { partition: self.id, since: self.since })
    }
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
    /// In name order.
    pub pending: Vec<Backlog>,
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
        is_dated: bool,
    ) -> StoreResult<PartitionPage> {
        let (mut rest, descends) = (unscanned.clone(), self.has_old_versions());
        let query = sqlx::query_as(SCAN_PAGE).bind(queue.0).bind(&unscanned.after).bind(&unscanned.before);
        let query = query.bind(limit).bind(group.0).bind(descends).bind(is_dated);
        type Column = Option<Vec<i64>>;
        let (scanned, last, ids, times): (i64, Option<String>, Column, Column) =
            query.fetch_one(&self.pool).timed(DURING).await?;
        if last.is_some() {
            *(if descends { &mut rest.before } else { &mut rest.after }) = last;
        }
        let pending = ids.into_iter().flatten().zip(times.into_iter().flatten());
        let pending = pending.map(|(id, since)| Backlog { partition: PartitionId(id), since }).collect();
        Ok(PartitionPage { scanned: scanned.unsigned_abs(), rest, pending })
    }

    /// Returns those of the partitions in which the group may have unread messages, in the given order.
    pub async fn pending_among(
        &self,
        group: GroupId,
        partitions: &[PartitionId],
        is_dated: bool,
    ) -> StoreResult<Vec<Backlog>> {
        let ids: Vec<i64> = partitions.iter().map(|partition| partition.0).collect();
        sqlx::query_as(PENDING_AMONG).bind(group.0).bind(ids).bind(is_dated).fetch_all(&self.pool).timed(DURING).await
    }

    /// Returns up to `limit` partitions whose messages retention will check first. They are usually the oldest.
    pub async fn oldest_partitions(&self, queue: QueueId, limit: i64) -> StoreResult<Vec<PartitionId>> {
        let query = sqlx::query_scalar(OLDEST_PARTITIONS).bind(queue.0).bind(limit);
        let ids: Vec<i64> = query.fetch_all(&self.pool).timed(DURING).await?;
        Ok(ids.into_iter().map(PartitionId).collect())
    }

    /// Returns the first `each` partitions of every given queue, by name, and whether the group may have unread
    /// messages in them.
    pub async fn first_partitions(
        &self,
        groups: &[(QueueId, GroupId)],
        each: i64,
    ) -> StoreResult<Vec<(GroupId, PartitionCandidate)>> {
        let (queues, groups): (Vec<i32>, Vec<i32>) = groups.iter().map(|(queue, group)| (queue.0, group.0)).unzip();
        let query = sqlx::query(FIRST_PARTITIONS).bind(queues).bind(groups).bind(each);
        let rows = query.fetch_all(&self.pool).timed(DURING).await?;
        rows.iter()
            .map(|row| Ok((GroupId(row.try_get("group_id")?), PartitionCandidate::from_row(row)?)))
            .collect::<Result<_, _>>()
            .during(DURING)
    }
}
