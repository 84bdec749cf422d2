//! Keeps this broker's pops away from partitions whose next message it cannot decrypt.
//!
//! An ordinary hold would not do. Returning the lease announces the partition as ready, and so does every other broker
//! that returns one. A bar outlasts these events, and ends only with time.

use std::time::{Duration, Instant};

use foldhash::HashSet;

use crate::ids::PartitionId;

const BAR: Duration = Duration::from_secs(5);
/// With this many barred partitions, the whole group waits. That limits the leases that a broker takes in vain.
const BARRED_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Barred(Option<Box<(HashSet<PartitionId>, Instant)>>);

impl Barred {
    pub fn add(&mut self, partition: PartitionId) {
        self.lift_if_expired();
        self.0.get_or_insert_with(|| Box::new((HashSet::default(), Instant::now() + BAR))).0.insert(partition);
    }

    pub fn is_in_force(&self) -> bool {
        self.0.as_deref().is_some_and(|(_, until)| *until > Instant::now())
    }

    /// If the partition is barred, returns until when, and whether the whole group is.
    pub fn of(&mut self, partition: PartitionId) -> Option<(Instant, bool)> {
        self.lift_if_expired();
        let (partitions, until) = self.0.as_deref()?;
        let is_whole_group = partitions.len() >= BARRED_MAX;
        (is_whole_group || partitions.contains(&partition)).then_some((*until, is_whole_group))
    }

    fn lift_if_expired(&mut self) {
        self.0.take_if(|barred| barred.1 <= Instant::now());
    }
}
