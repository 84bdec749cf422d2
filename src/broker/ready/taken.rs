//! The partitions that one claim is trying to lease.

use std::sync::Arc;
use std::time::Instant;

use super::group::Readiness;
use super::{ReadyGroup, ReadyIndex};
use crate::broker::catalog::queues::Queue;
use crate::ids::PartitionId;

/// Partitions taken for one claim. Whatever is not settled when it drops (a client hung up, a claim failed) is ready
/// again.
#[derive(Debug)]
pub struct Taken<'a> {
    pub(super) index: &'a ReadyIndex,
    /// By whose options the claim judges.
    pub(super) queue: Queue,
    pub(super) group: Arc<ReadyGroup>,
    pub(super) partitions: Vec<PartitionId>,
}

impl Taken<'_> {
    /// The candidates.
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// What the claim learned about one of them.
    pub fn settle(&mut self, partition: PartitionId, verdict: Readiness) {
        self.partitions.retain(|p| *p != partition);
        let mut state = self.group.state();
        // Under its lock: who changes options, or joins, says so first and looks at everything held then.
        let verdict = match verdict {
            Readiness::Hold { .. } if !self.index.inner.queues.is_current(&self.queue) => Readiness::Again,
            Readiness::Hold { until, more, eager, lease } if self.index.has_peers() => {
                Readiness::Hold { until: until.min(Instant::now() + self.index.hold_max()), more, eager, lease }
            }
            verdict => verdict,
        };
        let change = state.settle(partition, verdict);
        drop(state);
        self.index.apply(&self.group, partition, change);
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        for partition in std::mem::take(&mut self.partitions) {
            let change = self.group.state().settle(partition, Readiness::Again);
            self.index.apply(&self.group, partition, change);
        }
    }
}
