//! Where the newest versions of partition rows and cursor rows were last seen.
//!
//! While any transaction stays open, PostgreSQL keeps every old version of these rows, and an index lookup may have to pass them. A
//! statement that knows the physical address (`ctid`) reads one version. The address is only a hint: the statement compares the key,
//! and uses the index if the row has moved. Entries therefore need no invalidation, and may overwrite each other.
//!
//! A statement that updates the row looks for it with `ctid BETWEEN`, because a range scan prunes the page and `ctid =` does not.
//! Without pruning, the page fills with dead versions, and the updates stop being heap-only.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArgumentBuffer, PgHasArrayType, PgTypeInfo, PgValueRef};
use sqlx::{Decode, Encode, Postgres, Type};

use crate::ids::{GroupId, PartitionId};

/// Entries of the table, eight bytes each.
const SLOTS: usize = 1 << 16;
/// An entry holds a [`Place`] in its low bits, and a part of the key's hash in the others.
const PLACE_MASK: u64 = (1 << 48) - 1;

/// A `ctid`: the page number, followed by 16 bits for the position in the page. Statements exchange it as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place(u64);

/// A row that is updated for every message.
#[derive(Clone, Copy, Debug)]
pub(super) enum HotRow {
    Partition(PartitionId),
    Cursor(PartitionId, GroupId),
}

/// The table. A cheap clone.
#[derive(Clone)]
pub(super) struct Places(Arc<[AtomicU64]>);

impl Default for Places {
    fn default() -> Places {
        Places((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl fmt::Debug for Places {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Places").finish_non_exhaustive()
    }
}

impl Places {
    pub(super) fn get(&self, row: HotRow) -> Option<Place> {
        let (slot, tag) = self.slot(row);
        let entry = slot.load(Ordering::Relaxed);
        (entry != 0 && entry & !PLACE_MASK == tag).then_some(Place(entry & PLACE_MASK))
    }

    pub(super) fn set(&self, row: HotRow, place: Place) {
        let (slot, tag) = self.slot(row);
        slot.store(tag | place.0, Ordering::Relaxed);
    }

    fn slot(&self, row: HotRow) -> (&AtomicU64, u64) {
        let (partition, seed) = match row {
            HotRow::Partition(partition) => (partition, u64::MAX),
            HotRow::Cursor(partition, group) => (partition, group.0.unsigned_abs().into()),
        };
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&partition.0.to_le_bytes(), seed);
        (&self.0[hash as usize % SLOTS], hash & !PLACE_MASK)
    }
}

/// The value of `$value` in the row of partition `u.partition_id`, whose hint is `u.partition_place`. The addition keeps the planner
/// from using the index for the first attempt.
macro_rules! of_partition {
    ($value:literal) => {
        $crate::store::places::of_partition!($value, "ctid = u.partition_place")
    };
    ($value:literal, $is_at_hint:literal) => {
        concat!(
            "coalesce((SELECT ",
            $value,
            " FROM queen.log_partitions WHERE ",
            $is_at_hint,
            " AND id + 0 = u.partition_id), (SELECT ",
            $value,
            " FROM queen.log_partitions WHERE",
            $crate::store::newest!("id", "u.partition_id"),
            "))"
        )
    };
}
pub(super) use of_partition;

/// The address of that partition's row, for an update.
macro_rules! partition_place {
    () => {
        $crate::store::places::of_partition!("ctid", "ctid BETWEEN u.partition_place AND u.partition_place")
    };
}
pub(super) use partition_place;

/// The address of the cursor of `u.partition_id` and `u.group_id`, whose hint is `u.cursor_place`, for an update.
macro_rules! cursor_place {
    () => {
        concat!(
            "coalesce((SELECT ctid FROM queen.log_consumers \
               WHERE ctid BETWEEN u.cursor_place AND u.cursor_place AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id), \
             (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id AND",
            $crate::store::newest!("group_id", "u.group_id"),
            "))"
        )
    };
}
pub(super) use cursor_place;

/// A condition that the cursor `c` is not locked. It lets a statement skip locked rows without `SKIP LOCKED`, which would lock and log
/// each row once more. `xmax` names the last transaction that locked the row version, which is harmless if it also wrote that version.
/// After any other finished locker the row looks locked until its next update, so the caller needs another way to write it.
///
/// A row can still be locked between this check and the update. The statement must therefore also contain [`waits_briefly!`].
macro_rules! is_unlocked {
    () => {
        " (c.xmax = '0' OR c.xmax = c.xmin) "
    };
}
pub(super) use is_unlocked;

/// A condition that is always true, and makes the statement fail if it waits for a lock for more than a moment.
macro_rules! waits_briefly {
    () => {
        " set_config('lock_timeout', '100ms', true) <> '' "
    };
}
pub(super) use waits_briefly;

impl Type<Postgres> for Place {
    fn type_info() -> PgTypeInfo {
        <&str>::type_info()
    }
}

impl PgHasArrayType for Place {
    fn array_type_info() -> PgTypeInfo {
        <&str>::array_type_info()
    }
}

impl Encode<'_, Postgres> for Place {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        for (opening, number) in [(b'(', self.0 >> 16), (b',', self.0 & 0xffff)] {
            buffer.push(opening);
            buffer.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        }
        buffer.push(b')');
        Ok(IsNull::No)
    }
}

impl Decode<'_, Postgres> for Place {
    fn decode(value: PgValueRef<'_>) -> Result<Place, BoxDynError> {
        let (page, position) = value.as_str()?.trim_matches(['(', ')']).split_once(',').ok_or("not a ctid")?;
        Ok(Place(u64::from(page.parse::<u32>()?) << 16 | u64::from(position.parse::<u16>()?)))
    }
}
