//! Reading a queue's partitions page by page, and the scan for those in which a consumer group has unread messages.

use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use crate::store::catalog::positions::position_part;
use crate::store::error::{StoreResult, Timed};

/// One page of a queue's partitions in name order, as `p`: queue $1, after the name $2 (`NULL`: from the start), at most $3.
macro_rules! page_of_partitions {
    () => {
        "(SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND name >= coalesce($2, '') AND name IS DISTINCT FROM $2 \
           ORDER BY name LIMIT $3) p "
    };
}

/// One page of a queue's partitions in descending name order, as `p`: those before the name `$before` (`NULL`: from the end). If
/// `$skips` is true, each partition takes an index lookup of its own, which skips its old versions.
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

/// Whether group `g`, with cursor `c` if it has one, may find something in partition `p`.
macro_rules! pending {
    () => {
        "p.last_offset >= p.log_start AND CASE WHEN c.partition_id IS NOT NULL THEN c.committed < p.last_offset \
           ELSE g.mode IS DISTINCT FROM 'new' OR p.last_write_at >= g.subscribed_at - interval '1 minute' END"
    };
}

pub(in crate::store) use {descending_page, page_of_partitions, pending};

/// One page of the scan, for queue $1 and group $4. The page starts at the name $2, and the scan ends at the name $5.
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

/// One partition as the ready index sees it.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct PartitionCandidate {
    /// Key of the row.
    #[sqlx(try_from = "i64")]
    pub id: PartitionId,
    /// Name, the page's ordering.
    pub name: String,
    /// Whether the group may find something in it.
    pub pending: bool,
}

/// The partitions that a scan has not read yet, by name. Both bounds are exclusive, and the default is the whole queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unscanned {
    after: Option<String>,
    before: Option<String>,
}

impl Unscanned {
    /// The partitions whose names sort after this one.
    pub fn after(name: Option<String>) -> Unscanned {
        Unscanned { after: name, before: None }
    }
}

/// One page of a scan.
#[derive(Clone, Debug, Default)]
pub struct PartitionPage {
    /// Partitions that were read.
    pub walked: u64,
    /// What is left for the next pages.
    pub rest: Unscanned,
    /// Those in which the group may find something, in name order.
    pub pending: Vec<PartitionId>,
}

impl Store {
    /// Reads up to `limit` of the `unscanned` partitions, and returns those in which the group may find something. A partition without
    /// a cursor counts unless it was last written well before the group registered. The others are only counted, because after a
    /// restart they may be a million rows.
    ///
    /// Pages normally start at the lowest name. Only a descending scan can skip old row versions, so they start at the highest name
    /// while those have piled up. The direction may change between two pages.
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
        Ok(PartitionPage { walked: walked.unsigned_abs(), rest, pending })
    }
}
