//! Counts a group's claims, from which the schedule of its scans estimates what the next scan would cost.

use foldhash::HashSet;

use crate::ids::PartitionId;

/// One partition in this many is remembered.
const SAMPLE_STEP: u64 = 64;

#[derive(Debug, Default)]
pub struct Claims {
    pub count: u64,
    sample: HashSet<PartitionId>,
}

impl Claims {
    pub fn note(&mut self, partition: PartitionId) {
        self.count += 1;
        // The ids are mixed, because queues that grow together get every second or third one.
        if partition.0.cast_unsigned().wrapping_mul(0x9E37_79B9_7F4A_7C15) < u64::MAX / SAMPLE_STEP {
            self.sample.insert(partition);
        }
    }

    pub fn add(&mut self, other: Claims) {
        self.count += other.count;
        self.sample.extend(other.sample);
    }

    /// Estimates the number of different partitions that were claimed.
    pub fn partitions(&self) -> u64 {
        self.sample.len() as u64 * SAMPLE_STEP
    }
}
