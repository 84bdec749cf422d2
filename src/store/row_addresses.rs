//! A cache of the physical addresses (`ctid`) at which partition rows and cursor rows were last seen. The fast paths of
//! push, pop and ack use it.
//!
//! A long transaction makes PostgreSQL keep every old version of these rows, so index lookups become slower and slower.
//! A statement that knows the address reads only one version. The address is just a hint: the statement compares the
//! key, and falls back to the index if the row has moved. Entries therefore need no invalidation, and may overwrite
//! each other.
//!
//! The statements that use the addresses share these idioms:
//!
//! - `id + 0 = ...` next to a `ctid` condition keeps the planner from using the index for the first attempt.
//! - A row that will be updated is found with `ctid BETWEEN`, because a range scan prunes the page and `ctid =` does
//!   not. Without pruning, the page fills with dead versions, and the updates stop being heap-only. The exception is an
//!   ack whose cursors [`are_scattered`].
//! - `xmax = '0' OR xmax = xmin` checks that a row is unlocked, without the extra lock and WAL record of `SKIP LOCKED`.
//!   It is true if the row version was never locked, or only by the transaction that wrote it. After any other lock,
//!   the row appears locked until its next update, so the caller needs a fallback.
//! - `set_config('lock_timeout', '100ms', true) <> ''` is always true. It limits the wait if another transaction locks
//!   the row between that check and the update.

use core::fmt::NumBuffer;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArgumentBuffer, PgHasArrayType, PgTypeInfo, PgValueRef};
use sqlx::{Decode, Encode, Postgres, Type};

use crate::ids::{GroupId, PartitionId};

/// The number of cache entries. Each takes eight bytes.
const SLOTS: usize = 1 << 16;
/// Selects the `ctid` in the low 48 bits of a cache entry. The high bits hold a part of the key's hash.
const ADDRESS_MASK: u64 = (1 << 48) - 1;

/// A `ctid`: the page number, followed by 16 bits for the position in the page. Statements exchange it as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowAddress(u64);

/// Identifies a partition row or a cursor row. Pushes, pops and acks update these rows constantly.
#[derive(Clone, Copy, Debug)]
pub(super) enum HotRow {
    Partition(PartitionId),
    Cursor(PartitionId, GroupId),
}

/// A fixed-size, lock-free cache of the last known `ctid` of partition and cursor rows. Clones share the entries.
#[derive(Clone)]
pub(super) struct RowAddresses(Arc<[AtomicU64]>);

impl Default for RowAddresses {
    fn default() -> RowAddresses {
        RowAddresses((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl fmt::Debug for RowAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowAddresses").finish_non_exhaustive()
    }
}

impl RowAddresses {
    pub(super) fn get(&self, row: HotRow) -> Option<RowAddress> {
        let (slot, tag) = self.slot(row);
        let entry = slot.load(Ordering::Relaxed);
        (entry != 0 && entry & !ADDRESS_MASK == tag).then_some(RowAddress(entry & ADDRESS_MASK))
    }

    pub(super) fn set(&self, row: HotRow, address: RowAddress) {
        let (slot, tag) = self.slot(row);
        slot.store(tag | address.0, Ordering::Relaxed);
    }

    fn slot(&self, row: HotRow) -> (&AtomicU64, u64) {
        let (partition, seed) = match row {
            HotRow::Partition(partition) => (partition, u64::MAX),
            HotRow::Cursor(partition, group) => (partition, group.0.unsigned_abs().into()),
        };
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&partition.0.to_le_bytes(), seed);
        (&self.0[hash as usize % SLOTS], hash & !ADDRESS_MASK)
    }
}

/// Whether there are many rows, and few of them share a page. A cursor's page was pruned when it was leased, so it then
/// still has space for the ack, and pruning it again would nearly double the ack's cost.
pub(super) fn are_scattered(addresses: &[Option<RowAddress>]) -> bool {
    const ROWS_MIN: usize = 8;
    if addresses.len() < ROWS_MIN {
        return false;
    }
    let mut pages: Vec<u64> = addresses.iter().flatten().map(|address| address.0 >> 16).collect();
    pages.sort_unstable();
    pages.dedup();
    4 * pages.len() >= 3 * addresses.len()
}

impl Type<Postgres> for RowAddress {
    fn type_info() -> PgTypeInfo {
        <&str>::type_info()
    }
}

impl PgHasArrayType for RowAddress {
    fn array_type_info() -> PgTypeInfo {
        <&str>::array_type_info()
    }
}

impl Encode<'_, Postgres> for RowAddress {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        for (opening, number) in [(b'(', self.0 >> 16), (b',', self.0 & 0xffff)] {
            buffer.push(opening);
            buffer.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
        }
        buffer.push(b')');
        Ok(IsNull::No)
    }
}

impl Decode<'_, Postgres> for RowAddress {
    fn decode(value: PgValueRef<'_>) -> Result<RowAddress, BoxDynError> {
        let (page, position) = value.as_str()?.trim_matches(['(', ')']).split_once(',').ok_or("not a ctid")?;
        Ok(RowAddress(u64::from(page.parse::<u32>()?) << 16 | u64::from(position.parse::<u16>()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_rows_in_different_pages_are_scattered() {
        let rows = |count: u64, per_page: u64| -> Vec<_> {
            (0..count).map(|n| Some(RowAddress((n / per_page) << 16 | n))).collect()
        };
        assert!(are_scattered(&rows(100, 1)));
        assert!(!are_scattered(&rows(100, 2)));
        assert!(!are_scattered(&rows(2, 1)));
        assert!(!are_scattered(&[None; 100]));
    }
}
