//! Removes expired leases from the lease registry.
//!
//! Each partition's registered leases belong to an actor. A timer per actor would use more memory than the leases do,
//! so each thread keeps one sorted list of its actors' expiry times. The thread checks the list once a second, and
//! notifies the actors that have an expired lease. That delay is harmless, because the registry keeps expired leases
//! for ten seconds anyway.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::LeaseRegistry;
use crate::ids::PartitionId;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many partitions with expired leases are handled per timer tick. The rest wait for the next tick.
const DUE_PER_TICK_MAX: usize = 10_000;

thread_local! {
    static DUE: RefCell<BTreeSet<(Instant, PartitionId)>> = const { RefCell::new(BTreeSet::new()) };
}

/// Moves a partition from `old` to `new` in this thread's sorted list of lease expiry times. `None` means no entry.
pub(super) fn reschedule(partition: PartitionId, old: Option<Instant>, new: Option<Instant>) {
    // `try_with` fails only while the thread is exiting, when the update no longer matters.
    let _ = DUE.try_with(|due| {
        let mut due = due.borrow_mut();
        if let Some(old) = old {
            due.remove(&(old, partition));
        }
        if let Some(new) = new {
            due.insert((new, partition));
        }
    });
}

/// Returns the partitions that have an expired lease, and removes them from this thread's list of expiry times.
fn take_due(now: Instant) -> Vec<PartitionId> {
    DUE.with(|due| {
        let mut due = due.borrow_mut();
        let mut taken = Vec::new();
        while taken.len() < DUE_PER_TICK_MAX && due.first().is_some_and(|(at, _)| *at < now) {
            taken.extend(due.pop_first().map(|(_, partition)| partition));
        }
        taken
    })
}

/// Periodically notifies this thread's actors of their expired leases. Ends when `registry` is dropped.
pub(super) async fn watch(registry: Weak<LeaseRegistry>) {
    let mut ticks = actix_rt::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(registry) = registry.upgrade() else { return };
        let now = Instant::now();
        for partition in take_due(now) {
            if !registry.expired(partition) {
                // The actor's mailbox is full, so try again on the next tick.
                reschedule(partition, None, Some(now));
            }
        }
    }
}

/// Spawns the expiry task on every actor thread.
pub(super) fn start(registry: &Arc<LeaseRegistry>, threads: &[actix::ArbiterHandle]) {
    for thread in threads {
        thread.spawn(watch(Arc::downgrade(registry)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_head_is_taken_and_moves_are_followed() {
        let now = Instant::now();
        let at = |seconds| Some(now + Duration::from_secs(seconds));
        let take = |seconds| take_due(now + Duration::from_secs(seconds)).iter().map(|p| p.0).collect::<Vec<_>>();
        for (partition, seconds) in [(1, 5), (2, 1), (3, 3)] {
            reschedule(PartitionId(partition), None, at(seconds));
        }
        assert_eq!(take(2), [2]);
        reschedule(PartitionId(3), at(3), at(9));
        reschedule(PartitionId(1), at(5), None);
        assert_eq!(take(8), Vec::<i64>::new());
        assert_eq!(take(10), [3]);
    }
}
