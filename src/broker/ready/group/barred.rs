//! Keeps this broker's pops away from partitions whose next message it cannot decrypt.
//!
//! An ordinary hold would not do. Returning the lease announces the partition as ready, and so does every other broker
//! that returns one. A bar outlasts these events, and ends only with time.

use std::time::{Duration, Instant};

use foldhash::HashSet;

use super::{GroupState, Hold};
use crate::ids::PartitionId;

const BAR: Duration = Duration::from_secs(5);
/// With this many barred partitions, the whole group waits. That limits the leases that a broker takes in vain.
const BARRED_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Barred {
    partitions: HashSet<PartitionId>,
    until: Instant,
}

impl GroupState {
    pub fn bar(&mut self, partition: PartitionId) {
        self.lift_expired_bar();
        let new = || Box::new(Barred { partitions: HashSet::default(), until: Instant::now() + BAR });
        self.barred.get_or_insert_with(new).partitions.insert(partition);
    }

    pub fn has_barred(&self) -> bool {
        self.barred.as_ref().is_some_and(|barred| barred.until > Instant::now())
    }

    /// Makes a partition that was just unlisted wait if it is barred, and returns whether it is.
    pub(super) fn hold_if_barred(&mut self, partition: PartitionId) -> bool {
        self.lift_expired_bar();
        let Some(barred) = &self.barred else { return false };
        let (until, is_whole_group) = (barred.until, barred.partitions.len() >= BARRED_MAX);
        if !is_whole_group && !barred.partitions.contains(&partition) {
            return false;
        }
        if is_whole_group {
            self.close_gate(Some(until));
        }
        self.hold(partition, Hold::backlog(until), false);
        true
    }

    fn lift_expired_bar(&mut self) {
        self.barred.take_if(|barred| barred.until <= Instant::now());
    }
}
