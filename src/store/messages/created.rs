//! Remembers the partitions that this broker's pushes have recently created, and those in which a hand-over found no
//! cursor. The next pop can then create its cursor without searching first. This is only a hint: a wrong entry costs one
//! statement.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::ids::{GroupId, PartitionId};

/// Partition ids are consecutive, so this many of the newest partitions are remembered.
const SLOTS: usize = 4096;

/// Clones share the entries.
#[derive(Clone)]
pub(in crate::store) struct CreatedPartitions(Arc<[Slot]>);

#[derive(Default)]
struct Slot {
    partition: AtomicI64,
    /// One bit for each group that has not tried the partition yet. Groups may share a bit.
    untried: AtomicU64,
}

impl Default for CreatedPartitions {
    fn default() -> CreatedPartitions {
        CreatedPartitions((0..SLOTS).map(|_| Slot::default()).collect())
    }
}

impl fmt::Debug for CreatedPartitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreatedPartitions").finish_non_exhaustive()
    }
}

impl CreatedPartitions {
    /// Records that `group` probably has no cursor in the partition. `None` stands for every group.
    pub(super) fn add(&self, partition: PartitionId, group: Option<GroupId>) {
        let slot = self.slot(partition);
        slot.partition.store(partition.0, Ordering::Relaxed);
        slot.untried.store(group.map_or(u64::MAX, bit_of), Ordering::Relaxed);
    }

    /// Records that the group tries the partition. Returns true if this is its first try of a remembered partition.
    pub(in crate::store) fn note_try(&self, partition: PartitionId, group: GroupId) -> bool {
        let (slot, bit) = (self.slot(partition), bit_of(group));
        slot.partition.load(Ordering::Relaxed) == partition.0
            && slot.untried.fetch_and(!bit, Ordering::Relaxed) & bit != 0
    }

    fn slot(&self, partition: PartitionId) -> &Slot {
        &self.0[partition.0.unsigned_abs() as usize % SLOTS]
    }
}

fn bit_of(group: GroupId) -> u64 {
    1 << (group.0.unsigned_abs() % u64::BITS)
}
