//! Tests, without a database, how the broker tracks the partitions that may have messages.

use super::group::{Readiness, Release};
use super::waiter::Waiter;
use crate::broker::messages::appended::Appended;
use crate::broker::ready::*;
use crate::ids::{QueueName, TenantId};

const QUEUE: QueueId = QueueId(1);
const GROUP: GroupId = GroupId(2);
const P: PartitionId = PartitionId(3);
const HOUR: Duration = Duration::from_secs(3600);

fn index() -> ReadyIndex {
    let store = Store::unreachable(1, Duration::from_secs(1));
    ReadyIndex::new(store.clone(), QueueDirectory::new(store))
}

#[tokio::test]
async fn a_group_that_is_forgotten_while_it_is_popped_hears_of_new_messages() {
    let index = index();
    for round in 0..500 {
        std::thread::scope(|threads| {
            threads.spawn(|| (0..100).for_each(|_| index.forget_group(GROUP)));
            (0..100).for_each(|_| drop(index.group_without_scan(QUEUE, GROUP)));
        });
        let group = index.group_without_scan(QUEUE, GROUP);
        index.mark(QUEUE, PartitionId(round));
        assert!(group.state().has_ready(), "round {round}");
    }
}

fn named(name: &str) -> QueueName<&str> {
    QueueName { tenant: TenantId::DEFAULT, name }
}

fn queue_of(index: &ReadyIndex) -> Queue {
    index.inner.queues.keep_for_test(QUEUE)
}

/// The database is unreachable in this test, so any search for partitions with messages fails.
#[tokio::test]
async fn a_pop_waits_for_the_first_scan_only_until_its_deadline() {
    let index = index();
    let (queue, group) = (queue_of(&index), index.group_without_scan(QUEUE, GROUP));
    assert!(index.take(&queue, &group, 1, ScanWait::ToEnd).await.is_err());
    assert!(index.take(&queue, &group, 1, ScanWait::Until(Instant::now() + HOUR)).await.is_err());

    let until = ScanWait::Until(Instant::now());
    assert!(index.take(&queue, &group, 1, until).await.unwrap().partitions().is_empty());
    index.mark(QUEUE, P);
    assert_eq!(index.take(&queue, &group, 1, until).await.unwrap().partitions(), [P]);
}

#[tokio::test]
async fn the_next_pop_restarts_a_failed_first_scan() {
    let index = index();
    for _ in 0..2 {
        let group = index.group(QUEUE, GROUP);
        // Only a scan that runs can report a new failure.
        let ended = tokio::time::timeout(Duration::from_secs(20), index.await_scan(&group, ScanWait::ToEnd)).await;
        assert!(ended.unwrap().is_err());
    }
}

/// Simulates a pop that finds the queue's only partition unavailable for an hour. `change` runs just before the pop
/// reports that result to the `ReadyIndex`.
async fn hold_during(change: impl FnOnce(&ReadyIndex)) -> (ReadyIndex, Arc<ReadyGroup>) {
    let index = index();
    let queue = queue_of(&index);
    let group = index.group_without_scan(QUEUE, GROUP);
    index.mark(QUEUE, P);
    let mut taken = index.take(&queue, &group, 1, ScanWait::ToEnd).await.unwrap();
    change(&index);
    taken.settle(P, Readiness::Hold { until: Instant::now() + HOUR, more: true, eager: false, lease: None });
    drop(taken);
    (index, group)
}

#[tokio::test]
async fn a_single_broker_checks_a_long_hold_less_often() {
    let (index, group) = hold_during(|_| ()).await;
    assert!(!group.state().has_ready());
    let expected = Instant::now() + HOLD_MAX..=Instant::now() + HOLD_MAX * SINGLE_BROKER_FACTOR;
    assert!(index.inner.deadlines.lock().first().is_some_and(|(at, ..)| expected.contains(at)));
}

#[tokio::test]
async fn a_hold_based_on_outdated_options_is_ignored() {
    let configure = |index: &ReadyIndex| {
        index.inner.queues.forget(named("q"));
        index.reconsider(QUEUE);
    };
    let (index, group) = hold_during(configure).await;
    assert!(group.state().has_ready() && index.inner.deadlines.lock().is_empty());
}

#[tokio::test]
async fn a_configure_does_not_put_all_full_partitions_ahead_of_new_messages() {
    for (has_partition_limits, listed) in [(false, 3000), (true, HOLD_CHECKS_MAX as usize)] {
        let index = index();
        let group = index.entry(QUEUE, GROUP);
        let hold = Readiness::Hold { until: Instant::now() + HOUR, more: true, eager: false, lease: None };
        for partition in (0..3000).map(PartitionId) {
            assert!(group.state().take_unlisted(partition));
            let change = group.state().settle(partition, hold);
            index.apply(&group, partition, change);
        }
        group.state().has_partition_limits = has_partition_limits;
        index.reconsider(QUEUE);
        assert_eq!(group.supply_and_demand().0, listed);
        let deadlines = index.inner.deadlines.lock().clone();
        assert_eq!(deadlines.len(), 3000 - listed);
        let soon = Instant::now() + 3 * HOLD_MAX;
        deadlines.iter().for_each(|(_, _, partition)| group.state().due(*partition, soon));
        assert_eq!(group.supply_and_demand().0, 3000, "the others follow soon");
    }
}

#[tokio::test]
async fn a_hold_is_short_if_another_broker_came_meanwhile_and_no_probe_watches_it() {
    for (watched, is_short) in [(0, false), (10_000, true)] {
        let (index, group) = hold_during(|index| {
            index.set_peers(true);
            let group = index.entry(QUEUE, GROUP);
            (0..watched).for_each(|n| group.state().note_arrival(PartitionId(100 + n), false));
        })
        .await;
        assert!(!group.state().has_ready());
        let until = index.inner.deadlines.lock().first().map(|(at, ..)| *at);
        assert_eq!(until.map(|at| at <= Instant::now() + HOLD_MAX), Some(is_short), "{watched} watched partitions");
    }
}

#[tokio::test]
async fn the_rate_of_checks_of_held_partitions_is_bounded() {
    let (index, _) = hold_during(|index| {
        index.set_peers(true);
        let far = Instant::now() + HOUR;
        index.inner.deadlines.lock().extend((0..30_000).map(|n| (far, (GROUP, None), PartitionId(100 + n))));
    })
    .await;
    let first =
        index.inner.deadlines.lock().first().map(|(at, ..)| at.saturating_duration_since(Instant::now()).as_secs());
    assert!(first.is_some_and(|seconds| (145..=150).contains(&seconds)), "{first:?}");
}

#[tokio::test]
async fn partitions_read_for_a_dropped_group_are_ignored() {
    let index = index();
    let group = index.group_without_scan(QUEUE, GROUP);
    index.forget_group(GROUP);
    index.seed_groups(&[group], Vec::new(), 16);
    assert!(!index.group_without_scan(QUEUE, GROUP).is_scanned());
}

#[tokio::test]
async fn pops_of_missing_queues_are_all_woken_only_if_the_name_of_a_new_queue_cannot_be_read() {
    let index = index();
    let (new, other) = (Waiter::new(), Waiter::new());
    index.keyed().park(WakeKey::Queue(named("new").to_owned()), &new);
    index.keyed().park(WakeKey::Known(P), &other);
    index.appended_except(&[Appended { queue: QUEUE, partition: PartitionId(4), is_new: false }], &[]);
    assert!(!new.was_woken());
    assert!(tokio::time::timeout(Duration::from_secs(20), new.woken()).await.is_ok());
    assert!(!other.was_woken());
}

#[tokio::test]
async fn an_event_in_a_named_partition_wakes_one_pop_of_each_group_that_it_concerns() {
    let index = index();
    let queue = queue_of(&index);
    let waiters = [(GROUP, P), (GROUP, P), (GroupId(9), P), (GROUP, PartitionId(9))].map(|(group, partition)| {
        let (state, waiter) = (index.partition(QUEUE, group, partition, true), Waiter::new());
        index.take_listed(&queue, &state, 1).settle(partition, Readiness::Empty);
        state.park(&waiter);
        waiter
    });
    let woken = || waiters.each_ref().map(|waiter| waiter.was_woken());
    index.reconsider(QUEUE);
    index.released(GROUP, P, Release::Redeliver);
    assert_eq!(woken(), [true, false, false, false]);
    index.mark(QUEUE, P);
    assert_eq!(woken(), [true, false, true, false]);
    index.forget_queue(QUEUE);
    assert_eq!(woken(), [true; 4]);
}

#[tokio::test]
async fn the_state_of_a_named_partition_lasts_as_long_as_its_pops() {
    let index = index();
    let state = index.partition(QUEUE, GROUP, P, true);
    let hold = Readiness::Hold { until: Instant::now() + HOUR, more: true, eager: false, lease: None };
    index.take_listed(&queue_of(&index), &state, 1).settle(P, hold);
    index.sweep_named();
    assert_eq!((index.groups().len(), index.size().2), (1, 1));
    drop(state);
    index.sweep_named();
    assert_eq!((index.groups().len(), index.size().2), (0, 0));
}

#[tokio::test]
async fn pops_of_many_named_partitions_leave_nothing_behind() {
    let index = index();
    let queue = queue_of(&index);
    let hold = Readiness::Hold { until: Instant::now() + HOUR, more: true, eager: false, lease: None };
    index.take_listed(&queue, &ReadyGroup::private(QUEUE, GROUP, P), 1).settle(P, hold);
    assert_eq!((index.groups().len(), index.size().2), (0, 0));
    for id in (0..3000).map(PartitionId) {
        index.take_listed(&queue, &index.partition(QUEUE, GROUP, id, true), 1).settle(id, hold);
    }
    index.sweep_named();
    assert_eq!((index.groups().len(), index.size().2), (0, 0));
}

#[tokio::test]
async fn partitions_that_stay_held_take_turns_in_the_probes_until_an_event() {
    let index = index();
    let group = index.entry(QUEUE, GROUP);
    (0..1000).for_each(|id| group.state().note_arrival(PartitionId(id), false));
    let probe = |round: u32| {
        let probes = index.begin_probes_at(Instant::now() + HOUR * round);
        let partitions: Vec<PartitionId> = probes.cursors().into_iter().map(|(_, partition)| partition).collect();
        index.end_probes(probes, &vec![crate::store::notify::probes::Probed::Held; partitions.len()]);
        partitions
    };
    assert_eq!(probe(1).len(), 1000);
    let turns: Vec<PartitionId> = (2..12).flat_map(&probe).collect();
    assert_eq!((turns.len(), turns.iter().collect::<std::collections::HashSet<_>>().len()), (1000, 1000));
    group.state().note_arrival(turns[999], false);
    assert!(probe(12).contains(&turns[999]));
}

#[tokio::test]
async fn a_new_pop_does_not_rely_on_an_attempt_that_began_before_it() {
    let index = index();
    let state = index.partition(QUEUE, GROUP, P, true);
    let mut earlier = index.take_listed(&queue_of(&index), &state, 1);
    index.partition(QUEUE, GROUP, P, true);
    earlier.settle(P, Readiness::Empty);
    assert!(state.state().has_ready());
}
