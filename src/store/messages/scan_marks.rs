//! Scan marks, which let a scan skip the partitions that a group had consumed at its last scan (`docs/internals/decisions/waiting.md`).
//!
//! A mark states that the group has no unread messages in any partition, except in those that the mark lists, and in
//! those whose row was written by a transaction at or after the mark's *horizon*. It holds while its *basis* is
//! unchanged. Code that makes consumed messages deliverable again must therefore update the group's row in the same
//! transaction.

use chrono::{DateTime, Utc};

use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "paging partitions";

/// A row's `xmin` has 32 bits, so a mark expires long before they wrap around. The basis ends with a slash, as in the
/// marks that release 0.7.0 has stored.
const BEGIN_SCAN: &str = "SELECT s.basis, s.horizon, statement_timestamp() AS at, \
       pg_relation_size('queen.log_partitions') / 8192 AS table_pages, \
       m.horizon AS marked_horizon, m.pending, m.partitions, m.full_scan_at \
     FROM (SELECT g.id, pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS horizon, \
         concat(queen.xid_origin(), '/', g.xmin, '/', (SELECT extract(epoch FROM back_to) FROM queen.clock WHERE one), '/') AS basis \
       FROM queen.consumer_groups g WHERE g.id = $1 AND NOT g.fenced OFFSET 0) s \
     LEFT JOIN queen.scan_marks m ON m.group_id = $1 AND m.basis = s.basis AND s.horizon - m.horizon < 1000000000";

/// The state of the database before a scan, from which the scan's own mark is made.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ScanStart {
    basis: String,
    /// All transactions before this one had ended, so the scan sees their messages.
    horizon: i64,
    pub at: DateTime<Utc>,
    /// The size of the table that holds the partitions of all queues, in pages of 8 kB.
    #[sqlx(try_from = "i64")]
    pub table_pages: u64,
}

impl ScanStart {
    /// The mark of this scan, for a caller that keeps it in memory.
    pub(in crate::store) fn mark(&self, pending: Vec<PartitionId>, full_scan: FullScan) -> ScanMark {
        ScanMark { horizon: self.horizon, pending, full_scan }
    }

    /// Whether the mark of an earlier scan still holds. `BEGIN_SCAN` applies the same rule to a stored one.
    pub(in crate::store) fn continues(&self, earlier: &ScanStart) -> bool {
        self.basis == earlier.basis && self.horizon - earlier.horizon < 1_000_000_000
    }
}

/// The last scan that read every partition of the queue.
#[derive(Clone, Copy, Debug)]
pub struct FullScan {
    pub at: DateTime<Utc>,
    pub partitions: u64,
}

#[derive(Clone, Debug)]
pub struct ScanMark {
    horizon: i64,
    /// The partitions in which the group had unread messages.
    pub pending: Vec<PartitionId>,
    pub full_scan: FullScan,
}

#[derive(sqlx::FromRow)]
struct StartRow {
    #[sqlx(flatten)]
    start: ScanStart,
    marked_horizon: Option<i64>,
    pending: Option<Vec<i64>>,
    partitions: Option<i64>,
    full_scan_at: Option<DateTime<Utc>>,
}

impl StartRow {
    fn take_mark(&mut self) -> Option<ScanMark> {
        let full_scan = FullScan { at: self.full_scan_at?, partitions: self.partitions?.unsigned_abs() };
        Some(ScanMark { horizon: self.marked_horizon?, pending: typed(self.pending.take()?), full_scan })
    }
}

fn typed(ids: Vec<i64>) -> Vec<PartitionId> {
    ids.into_iter().map(PartitionId).collect()
}

impl Store {
    /// Returns the start of a scan, and the group's mark if it still holds. Returns `None` if the group is deleted or
    /// is being moved.
    pub async fn begin_scan(&self, group: GroupId) -> StoreResult<Option<(ScanStart, Option<ScanMark>)>> {
        let row: Option<StartRow> =
            sqlx::query_as(BEGIN_SCAN).bind(group.0).fetch_optional(&self.pool).timed(DURING).await?;
        Ok(row.map(|mut row| {
            let mark = row.take_mark();
            (row.start, mark)
        }))
    }

    /// Returns the partitions that were written since the mark, newest first, or `None` if there are more than `limit`.
    ///
    /// This reads the whole table, because an index on the last write would rule out HOT updates. It must be a single
    /// statement: between two, an update could move a row to a page that was already read.
    pub async fn partitions_written_since(
        &self,
        queue: QueueId,
        mark: &ScanMark,
        limit: i64,
    ) -> StoreResult<Option<Vec<PartitionId>>> {
        // A frozen row keeps its `xmin`, which can have any age. At worst such a row is returned needlessly.
        let written: Option<Vec<i64>> = sqlx::query_scalar(
            "WITH since_mark AS MATERIALIZED (SELECT id, last_write_at FROM queen.log_partitions \
               WHERE age(xmin) <= (SELECT age($2::bigint::text::xid8::xid)) AND age(xmin) >= 0 AND queue_id + 0 = $1 \
               LIMIT $3 + 1) \
             SELECT CASE WHEN (SELECT count(*) FROM since_mark) <= $3 \
               THEN ARRAY (SELECT id FROM since_mark ORDER BY last_write_at DESC) END",
        )
        .bind(queue.0)
        .bind(mark.horizon)
        .bind(limit)
        .fetch_one(&self.pool)
        .timed(DURING)
        .await?;
        Ok(written.map(typed))
    }

    /// Returns the `limit` partitions that were written last. This reads the whole table too.
    pub async fn partitions_written_last(&self, queue: QueueId, limit: i64) -> StoreResult<Vec<PartitionId>> {
        let sql = "SELECT id AS written_last FROM queen.log_partitions WHERE queue_id + 0 = $1 \
                   ORDER BY last_write_at DESC LIMIT $2";
        sqlx::query_scalar(sql).bind(queue.0).bind(limit).fetch_all(&self.pool).timed(DURING).await.map(typed)
    }

    /// Stores the result of a finished scan as the group's mark. If the basis has changed during the scan, the mark
    /// is never used.
    pub async fn save_scan_mark(
        &self,
        group: GroupId,
        start: &ScanStart,
        pending: &[PartitionId],
        full_scan: FullScan,
    ) -> StoreResult<()> {
        sqlx::query(
            "INSERT INTO queen.scan_marks AS m (group_id, basis, horizon, pending, partitions, full_scan_at) \
             SELECT id, $2, $3, $4, $5, $6 FROM queen.consumer_groups WHERE id = $1 FOR KEY SHARE SKIP LOCKED \
             ON CONFLICT (group_id) DO UPDATE SET (basis, horizon, pending, partitions, full_scan_at) = ($2, $3, $4, $5, $6)",
        )
        .bind(group.0)
        .bind(&start.basis)
        .bind(start.horizon)
        .bind(pending.iter().map(|partition| partition.0).collect::<Vec<_>>())
        .bind(full_scan.partitions.cast_signed())
        .bind(full_scan.at)
        .execute(&self.claims)
        .timed(DURING)
        .await
        .map(drop)
    }
}
