//! The variant of the guarded append (`append_statements.rs`) for partitions that several writers share.
//!
//! A plain guard fails if another writer has appended. This statement instead locks the partition, compares the segment's
//! hashes with those that the others have added, and stores the segment after them. The number of offsets by which the
//! segment moves is its *shift*.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::Row;
use sqlx::postgres::PgRow;

use crate::ids::{Offset, PartitionId, TransactionHash};
use crate::store::Connection;
use crate::store::messages::hashes::StoredHashes;
use crate::store::statement::{Parameters, PositionalRow, positional_row, sql_file};

/// The greatest shift. A retry searches this far for its messages, so lowering it would endanger existing spool files.
pub const SHIFT_MAX: i64 = 16_384;
/// The offsets that the shifts of one statement share, and the further ones that each message adds. They bound the size
/// of the response, and the time for which the partitions stay locked.
const SHIFTS_SHARED: usize = 65_536;
const SHIFT_PER_MESSAGE: usize = 16;

/// The greatest shift of a segment with this many messages, in a statement with this many segments.
pub(super) fn shift_max(messages: usize, segments: usize) -> i64 {
    SHIFT_MAX.min((SHIFTS_SHARED / segments + SHIFT_PER_MESSAGE * messages) as i64)
}

/// Finds a partition in a sorted list.
pub fn placement_of(placements: &[Placement], partition: PartitionId) -> Option<&Placement> {
    placements.get(placements.binary_search_by_key(&partition, |placement| placement.partition).ok()?)
}

/// Where and when a segment was stored.
#[derive(Debug)]
pub struct Placement {
    pub partition: PartitionId,
    pub shift: i64,
    pub stored_at: DateTime<Utc>,
    /// The commit time of the preceding message.
    pub previous_at: DateTime<Utc>,
    /// The hashes that other writers have added, without their ages. Empty if the queue does not deduplicate.
    pub others: Vec<StoredHashes>,
}

positional_row! {
    /// The last columns of `append_shared.sql`, in the row of a partition.
    struct PlacementRow {
        base: i64,
        shift: i64,
        stored_at: DateTime<Utc>,
        previous_at: DateTime<Utc>,
        other_hashes: Option<Vec<Vec<u8>>>,
        other_dated: Option<Vec<bool>>,
    }
}

/// The columns `R` that all guarded appends return. The row of a lease has no placement.
struct SharedRow<R>(R, Option<Placement>);

impl<R: PositionalRow> PositionalRow for SharedRow<R> {
    const COLUMNS: &'static [&'static str] = R::COLUMNS;

    fn decode_at(row: &PgRow, first: usize) -> Result<Self, sqlx::Error> {
        let common = R::decode_at(row, first)?;
        if row.try_get::<Option<i64>, _>(first + R::COLUMNS.len())?.is_none() {
            return Ok(SharedRow(common, None));
        }
        let PlacementRow { base, shift, stored_at, previous_at, other_hashes, other_dated } =
            PlacementRow::decode_last(row)?;
        let (partition, mut next, mut others) = (PartitionId(row.try_get(first)?), base - shift, Vec::new());
        for (packed, is_dated) in other_hashes.into_iter().flatten().zip(other_dated.into_iter().flatten()) {
            let torn = || sqlx::Error::Decode("the length of the hash column is not a multiple of 16 bytes".into());
            let hashes: Vec<TransactionHash> = TransactionHash::unpack(&packed).ok_or_else(torn)?.collect();
            let base_offset = Offset(next);
            next += hashes.len() as i64;
            others.push(StoredHashes { partition, base_offset, age: Duration::ZERO, hashes, is_dated });
        }
        Ok(SharedRow(common, Some(Placement { partition, shift, stored_at, previous_at, others })))
    }
}

/// Runs the statement, and fills `placements` in the order of their partitions.
pub(super) async fn append<R: PositionalRow + Send>(
    parameters: Parameters,
    connection: &mut Connection,
    placements: &mut Vec<Placement>,
) -> Result<Vec<R>, sqlx::Error> {
    let rows: Vec<SharedRow<R>> = parameters.fetch(sql_file!("append_shared"), connection).await?;
    let mut written = Vec::with_capacity(rows.len());
    for SharedRow(common, placement) in rows {
        written.push(common);
        placements.extend(placement);
    }
    placements.sort_unstable_by_key(|placement| placement.partition);
    Ok(written)
}
