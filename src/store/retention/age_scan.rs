//! A background scan that repairs `queen.log_age_lists`, the table by which retention finds partitions with old data.
//! It first reads that table, and merges its small rows. It then reads all partitions, and adds those that are missing.

use std::ops::Range;
use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::PgRow;
use sqlx::{FromRow, Row};

use crate::ids::PartitionId;
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::retention::age_lists::{AgeList, Aged, Keys, LIST_MAX};
use crate::store::statement::sql_file;

/// The scan that repairs `queen.log_age_lists` ignores partitions whose oldest data is less than this many seconds
/// older than the scan. Their push may not have committed yet when the scan read that table.
const SETTLED_SECONDS: f64 = 30.0;
/// The maximum number of rows of `queen.log_age_lists` to read in one query.
pub const LISTS_MAX: i64 = 1000;

/// A row of `queen.log_age_lists`, with its partitions split by whether they still hold data.
#[derive(Clone, Debug)]
pub struct ScannedList {
    pub what: Aged,
    pub list: AgeList,
    /// The partitions in this row that still hold data of the kind `what` (segments or deduplication hashes).
    pub live: Vec<PartitionId>,
    /// The row's partitions that are now empty or deleted.
    pub stale: Vec<PartitionId>,
    /// Seconds until retention should check these partitions. `None` if the queue never expires this data.
    pub left: Option<f64>,
}

/// A partition, and whether it holds any segments or transaction id hashes that can expire.
#[derive(Clone, Copy, Debug)]
pub struct ScannedPartition {
    pub id: PartitionId,
    pub has_segments: bool,
    pub has_hashes: bool,
}

impl Store {
    /// Starts or resumes a scan of all partitions. `name` identifies the scan. Returns the id of the last scanned
    /// partition and the database's time, or `None` if no scan is due. A new scan is due `every` seconds after the
    /// previous one started. Without `every`, the scan runs only once.
    pub async fn scan_position(
        &self,
        name: &str,
        every: Option<f64>,
    ) -> StoreResult<Option<(PartitionId, DateTime<Utc>)>> {
        let next: Option<(i64, DateTime<Utc>)> = sqlx::query_as(
            "UPDATE queen.loop_leases SET \
               walked_at = CASE WHEN walk_after IS NULL THEN statement_timestamp() ELSE walked_at END, \
               walk_after = coalesce(walk_after, 0) \
             WHERE name = $1 AND (walk_after IS NOT NULL OR walked_at IS NULL \
               OR walked_at NOT BETWEEN statement_timestamp() - make_interval(secs => $2) AND statement_timestamp()) \
             RETURNING walk_after, statement_timestamp()",
        )
        .bind(name)
        .bind(every)
        .fetch_optional(&self.claims)
        .timed("walking partitions")
        .await?;
        Ok(next.map(|(after, now)| (PartitionId(after), now)))
    }

    /// Saves the last partition id that the named scan has passed. `None` marks the scan as finished.
    pub async fn save_scan_position(&self, name: &str, after: Option<PartitionId>) -> StoreResult<()> {
        sqlx::query("UPDATE queen.loop_leases SET walk_after = $2 WHERE name = $1")
            .bind(name)
            .bind(after.map(|p| p.0))
            .execute(&self.claims)
            .timed("walking partitions")
            .await?;
        Ok(())
    }

    /// Reads the rows of `queen.log_age_lists` after the key `after`, until they name about `partitions_max`
    /// partitions. Those in rows that are dated in `unchecked` do not count, and are all reported as live.
    pub async fn page_lists(
        &self,
        after: Option<(Aged, AgeList)>,
        partitions_max: i64,
        unchecked: Option<&Range<DateTime<Utc>>>,
    ) -> StoreResult<Vec<ScannedList>> {
        let (kind, queue, oldest_at, id) = match after {
            Some((what, list)) => (what.kind(), list.queue.0, list.oldest_at, list.id),
            None => (-1, 0, DateTime::UNIX_EPOCH, 0),
        };
        let rows = sqlx::query(sql_file!("page_lists"))
            .bind(kind)
            .bind(queue)
            .bind(oldest_at)
            .bind(id)
            .bind(LISTS_MAX)
            .bind(partitions_max)
            .bind(unchecked.map(|times| times.start))
            .bind(unchecked.map(|times| times.end))
            .fetch_all(&self.claims)
            .timed("walking partitions")
            .await?;
        rows.iter().map(decode_list).collect::<Result<_, _>>().during("walking partitions")
    }

    /// Merges each group of rows of `queen.log_age_lists` into as few rows as possible, and drops the partition ids in
    /// `stale`. Rows that another transaction has locked stay unchanged.
    pub async fn pack_lists(&self, what: Aged, groups: &[Vec<AgeList>], stale: &[PartitionId]) -> StoreResult<()> {
        let keys: Keys = groups.iter().flatten().collect();
        let group_of: Vec<i32> =
            groups.iter().enumerate().flat_map(|(nth, lists)| lists.iter().map(move |_| nth as i32)).collect();
        let stale: Vec<i64> = stale.iter().map(|p| p.0).collect();
        sqlx::query(sql_file!("pack_lists"))
            .bind(what.kind())
            .bind(keys.queues)
            .bind(keys.oldest_at)
            .bind(keys.ids)
            .bind(group_of)
            .bind(stale)
            .bind(LIST_MAX as i64)
            .execute(&self.claims)
            .timed("walking partitions")
            .await?;
        Ok(())
    }

    /// Returns the next partitions in id order. For each partition without segments, this schedules a check of whether
    /// it can be removed. A scheduled check is moved earlier if `removal_age` or the deduplication window has become
    /// shorter.
    pub async fn scan_partitions(
        &self,
        after: PartitionId,
        partitions_max: i64,
        removal_age: Option<Duration>,
    ) -> StoreResult<Vec<ScannedPartition>> {
        let rows: Vec<(i64, bool, bool)> = sqlx::query_as(sql_file!("scan_partitions"))
            .bind(after.0)
            .bind(partitions_max)
            .bind(removal_age.map(|age| age.as_secs_f64()))
            .fetch_all(&self.claims)
            .timed("walking partitions")
            .await?;
        let scanned =
            |(id, has_segments, has_hashes)| ScannedPartition { id: PartitionId(id), has_segments, has_hashes };
        Ok(rows.into_iter().map(scanned).collect())
    }

    /// Adds the `missing` partitions to `queen.log_age_lists`, so that retention finds them again, and schedules an
    /// immediate retention check of their queues. Only partitions with data from well before `begun_at` are added.
    /// Returns the number added.
    ///
    /// No partition is locked, so a concurrent deletion can leave a harmless stale entry. To avoid deadlocks, a queue
    /// is not rescheduled if its schedule row is locked. Its data may then be deleted late, by at most the retention
    /// period or the interval between retention checks, whichever is longer.
    pub async fn list_missing(&self, missing: &[(Aged, PartitionId)], begun_at: DateTime<Utc>) -> StoreResult<u64> {
        let (kinds, ids): (Vec<i16>, Vec<i64>) = missing.iter().map(|(what, id)| (what.kind(), id.0)).unzip();
        let listed: i64 = sqlx::query_scalar(sql_file!("list_missing"))
            .bind(kinds)
            .bind(ids)
            .bind(begun_at)
            .bind(SETTLED_SECONDS)
            .bind(LIST_MAX as i64)
            .fetch_one(&self.claims)
            .timed("walking partitions")
            .await?;
        Ok(listed.unsigned_abs())
    }
}

fn decode_list(row: &PgRow) -> Result<ScannedList, sqlx::Error> {
    let members: Vec<i64> = row.try_get("partition_ids")?;
    let live: Vec<i64> = row.try_get("live")?;
    let stale = members.into_iter().filter(|id| !live.contains(id)).map(PartitionId).collect();
    let kind: i16 = row.try_get("kind")?;
    Ok(ScannedList {
        what: if kind == Aged::Segments.kind() { Aged::Segments } else { Aged::Hashes },
        list: AgeList::from_row(row)?,
        live: live.into_iter().map(PartitionId).collect(),
        stale,
        left: row.try_get("left")?,
    })
}
