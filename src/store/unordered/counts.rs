//! Counts a group's unfinished messages by their visibility, for the attributes of an SQS queue.
//!
//! Each message group is a partition, which outlives its messages. A count therefore leaves a mark, as a scan does
//! (`messages/scan_marks.rs`), and the next one reads only the partitions that were unfinished or have been written since.

use super::DURING;
use crate::ids::{GroupId, PartitionId, QueueId};
use crate::store::Store;
use crate::store::catalog::queues::QueueRow;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::scan_marks::{FullScan, ScanMark, ScanStart};
use crate::store::statement::sql_file;

/// A count leaves no mark if more partitions are unfinished, and ignores one if more were written since.
const MARKED_MAX: i32 = 20_000;

#[derive(Clone, Copy, Debug, Default, sqlx::FromRow)]
pub struct MessageCounts {
    pub visible: i64,
    pub hidden: i64,
    pub delayed: i64,
}

/// A count, and what makes the next one cheaper.
#[derive(Debug)]
pub struct MarkedCounts {
    pub counts: MessageCounts,
    /// The partitions that were counted, or the pages that were searched for them if those are more.
    pub reads: u64,
    mark: Option<(ScanStart, ScanMark)>,
    /// Messages that were too old to count can count again if this option changes.
    retention_seconds: i32,
}

#[derive(sqlx::FromRow)]
struct CountRow {
    #[sqlx(flatten)]
    counts: MessageCounts,
    partitions: i64,
    /// `None` if there are more than [`MARKED_MAX`].
    unfinished: Option<Vec<i64>>,
}

impl Store {
    pub async fn has_more_partitions_than(&self, queue: QueueId, limit: i64) -> StoreResult<bool> {
        let sql = "SELECT count(*) > $2 FROM queen.descending_page($1, NULL, $2 + 1, $3)";
        sqlx::query_scalar(sql)
            .bind(queue.0)
            .bind(limit)
            .bind(self.has_old_versions())
            .fetch_one(&self.pool)
            .timed(DURING)
            .await
    }

    /// Counts the group's unfinished messages. This reads all partitions, deliveries and timers of the queue.
    pub async fn count_by_visibility(&self, queue: &QueueRow, group: GroupId) -> StoreResult<MessageCounts> {
        Ok(self.count_among(queue, group, None).await?.counts)
    }

    /// Like [`Store::count_by_visibility`], but skips the partitions that have stayed finished since the `earlier` count.
    pub async fn count_since(
        &self,
        queue: &QueueRow,
        group: GroupId,
        earlier: Option<&MarkedCounts>,
    ) -> StoreResult<MarkedCounts> {
        let start = self.begin_scan(group).await?.map(|(start, _)| start);
        let retention_seconds = retention_of(queue);
        let earlier = earlier.filter(|earlier| earlier.retention_seconds == retention_seconds);
        let (mut listed, mut full_scan, mut pages) = (None, None, 0);
        // Finding the written partitions reads those of all queues, which pays only if this queue has a fair share of them.
        if let (Some(start), Some((earlier_start, mark))) = (&start, earlier.and_then(|earlier| earlier.mark.as_ref()))
            && start.continues(earlier_start)
            && start.table_pages < mark.full_scan.partitions
            && let Some(written) = self.partitions_written_since(queue.id, mark, MARKED_MAX.into()).await?
        {
            let mut ids: Vec<i64> = written.iter().chain(&mark.pending).map(|partition| partition.0).collect();
            ids.sort_unstable();
            ids.dedup();
            (listed, full_scan, pages) = (Some(ids), Some(mark.full_scan), start.table_pages);
        }
        let CountRow { counts, partitions, unfinished } = self.count_among(queue, group, listed).await?;
        let mark = start.zip(unfinished).map(|(start, unfinished)| {
            let full_scan = full_scan.unwrap_or(FullScan { at: start.at, partitions: partitions.unsigned_abs() });
            let mark = start.mark(unfinished.into_iter().map(PartitionId).collect(), full_scan);
            (start, mark)
        });
        Ok(MarkedCounts { counts, reads: partitions.unsigned_abs().max(pages), mark, retention_seconds })
    }

    async fn count_among(&self, queue: &QueueRow, group: GroupId, listed: Option<Vec<i64>>) -> StoreResult<CountRow> {
        let name = queue.qualified_name();
        let query = sqlx::query_as(sql_file!("count"))
            .bind(name.tenant.0)
            .bind(name.name)
            .bind(queue.id.0)
            .bind(group.0)
            .bind(retention_of(queue))
            .bind(queue.options.delayed_processing)
            .bind(MARKED_MAX)
            .bind(self.has_old_versions())
            .bind(listed);
        query.fetch_one(&self.pool).timed(DURING).await
    }
}

fn retention_of(queue: &QueueRow) -> i32 {
    if queue.options.retention_enabled { queue.options.retention_seconds } else { 0 }
}
