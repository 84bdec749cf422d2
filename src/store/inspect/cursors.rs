//! Tells whether each consumer group has finished or leased a message, on both kinds of queue.

use chrono::{DateTime, Utc};

use crate::ids::{Offset, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// At most this many ranges are read for one cursor, the newest first. It exceeds the size of a page of messages.
const RANGES_MAX: usize = 2_000;

/// Consecutive messages that a group has received and not finished.
#[derive(Clone, Copy, Debug)]
pub struct Unfinished {
    pub first: Offset,
    pub last: Offset,
    /// `None` if the messages wait for their next delivery.
    pub leased_until: Option<DateTime<Utc>>,
}

/// A group's position in one partition.
#[derive(Clone, Debug)]
pub struct PartitionCursor {
    pub partition: PartitionId,
    pub group: String,
    /// Every message up to this offset is finished.
    pub committed: Offset,
    /// Every message up to this offset is finished or listed in `unfinished`.
    pub delivered: Offset,
    /// Sorted by offset.
    pub unfinished: Vec<Unfinished>,
    /// When the live lease on the whole partition expires.
    pub lease_expires_at: Option<DateTime<Utc>>,
}

impl PartitionCursor {
    pub fn has_finished(&self, offset: Offset) -> bool {
        offset <= self.delivered && self.range_of(offset).is_none()
    }

    /// When the live lease on this message expires.
    pub fn leased_until(&self, offset: Offset) -> Option<DateTime<Utc>> {
        self.range_of(offset)?.leased_until
    }

    /// If `unfinished` was cut short, returns the offset from which it is complete.
    pub fn known_from(&self) -> Option<Offset> {
        self.unfinished.first().filter(|_| self.unfinished.len() >= RANGES_MAX).map(|range| range.first)
    }

    fn range_of(&self, offset: Offset) -> Option<&Unfinished> {
        let nth = self.unfinished.partition_point(|range| range.last < offset);
        self.unfinished.get(nth).filter(|range| range.first <= offset)
    }
}

#[derive(sqlx::FromRow)]
struct CursorRow {
    partition_id: i64,
    name: String,
    committed: i64,
    delivered: i64,
    lease_expires_at: Option<DateTime<Utc>>,
    firsts: Vec<i64>,
    lasts: Vec<i64>,
    expiries: Vec<Option<DateTime<Utc>>>,
}

impl Store {
    /// The positions of all groups in these partitions. If `offsets` is given, they are valid only for those messages.
    pub async fn partition_cursors(
        &self,
        partitions: &[PartitionId],
        offsets: Option<&[Offset]>,
    ) -> StoreResult<Vec<PartitionCursor>> {
        let ids: Vec<i64> = partitions.iter().map(|id| id.0).collect();
        let offsets: Option<Vec<i64>> = offsets.map(|offsets| offsets.iter().map(|offset| offset.0).collect());
        let rows: Vec<CursorRow> = sqlx::query_as(sql_file!("partition_cursors"))
            .bind(ids)
            .bind(offsets)
            .bind(RANGES_MAX as i64)
            .fetch_all(&self.pool)
            .timed("reading cursors")
            .await?;
        let range =
            |((first, last), leased_until)| Unfinished { first: Offset(first), last: Offset(last), leased_until };
        let cursors = rows.into_iter().map(|row| PartitionCursor {
            partition: PartitionId(row.partition_id),
            group: row.name,
            committed: Offset(row.committed),
            delivered: Offset(row.delivered),
            unfinished: row.firsts.into_iter().zip(row.lasts).zip(row.expiries).map(range).collect(),
            lease_expires_at: row.lease_expires_at,
        });
        Ok(cursors.collect())
    }
}
