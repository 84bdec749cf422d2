//! Reads what has gone wrong with redelivered messages so far. Claims do not return this, because every result column
//! makes all pops more expensive.

use std::collections::BTreeMap;

use crate::ids::{GroupId, Offset, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// Consecutive messages that a pop delivers again.
#[derive(Clone, Copy, Debug)]
pub struct Redelivery {
    pub partition: PartitionId,
    pub group: GroupId,
    pub first: Offset,
    pub last: Offset,
    pub is_unordered: bool,
}

/// The failures and expired leases of one [`Redelivery`].
#[derive(Clone, Debug, Default)]
pub struct Setbacks {
    failures: BTreeMap<Offset, i32>,
    /// The cursor's column of this name (`functions/claim.sql`).
    expired_ends: Vec<i64>,
}

impl Setbacks {
    pub fn failures(&self, offset: Offset) -> i32 {
        self.failures.get(&offset).copied().unwrap_or_default()
    }

    /// How many expired leases held this message of an ordered queue.
    pub fn expiries(&self, offset: Offset) -> i32 {
        self.expired_ends.iter().map(|end| i32::from(*end >= offset.0)).sum()
    }
}

impl Store {
    pub async fn read_setbacks(&self, ranges: &[Redelivery]) -> StoreResult<Vec<Setbacks>> {
        let rows: Vec<(i64, i64, i32, Option<Vec<i64>>)> = sqlx::query_as(sql_file!("setbacks"))
            .bind(ranges.iter().map(|range| range.partition.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.group.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.first.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.last.0).collect::<Vec<_>>())
            .bind(ranges.iter().map(|range| range.is_unordered).collect::<Vec<_>>())
            .fetch_all(&self.pool)
            .timed("reading a cursor")
            .await?;
        let mut all = vec![Setbacks::default(); ranges.len()];
        for (ordinal, offset, failures, expired_ends) in rows {
            if let Some(setbacks) = usize::try_from(ordinal - 1).ok().and_then(|nth| all.get_mut(nth)) {
                setbacks.failures.insert(Offset(offset), failures);
                setbacks.expired_ends = expired_ends.unwrap_or_default();
            }
        }
        Ok(all)
    }
}
