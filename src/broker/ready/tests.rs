//! Tests, without a database, how the broker tracks the partitions that may have messages.

use super::index::waiter::Waiter;
use super::*;
use crate::ids::{QueueName, TenantId};

const QUEUE: QueueId = QueueId(1);
const GROUP: GroupId = GroupId(2);
const P: PartitionId = PartitionId(3);
const HOUR: Duration = Duration::from_secs(3600);

fn index() -> ReadyIndex {
    let store = Store::unreachable(1, Duration::from_secs(1));
    ReadyIndex::new(store.clone(), QueueDirectory::new(store))
}

fn push(index: &ReadyIndex, partition: PartitionId) {
    index.appended(Appended { queue: QUEUE, partition, is_new: false }, &[], &[]);
}

#[tokio::test]
async fn a_group_that_is_forgotten_while_it_is_popped_hears_of_new_messages() {
    let index = index();
    for round in 0..500 {
        std::thread::scope(|threads| {
            threads.spawn(|| (0..100).for_each(|_| index.forget_group(GROUP)));
            (0..100).for_each(|_| drop(index.groups.get_or_create(QUEUE, GROUP)));
        });
        let group = index.groups.get_or_create(QUEUE, GROUP);
        push(&index, PartitionId(round));
        assert!(group.state().has_ready(), "round {round}");
    }
}

fn named(name: &str) -> QueueName<&str> {
    QueueName { tenant: TenantId::DEFAULT, name }
}

fn queue_of(index: &ReadyIndex) -> Queue {
    index.queues.keep_for_test(QUEUE)
}

/// The database is unreachable in this test, so any search for partitions with messages fails.
#[tokio::test]
async fn a_pop_waits_for_the_first_scan_only_until_its_deadline() {
    let index = index();
    let (queue, group) = (queue_of(&index), index.groups.get_or_create(QUEUE, GROUP));
    assert!(index.take(&queue, &group, 1, ScanWait::ToEnd).await.is_err());
    assert!(index.take(&queue, &group, 1, ScanWait::Until(Instant::now() + HOUR)).await.is_err());

    let until = ScanWait::Until(Instant::now());
    assert!(index.take(&queue, &group, 1, until).await.unwrap().partitions().is_empty());
    push(&index, P);
    assert_eq!(index.take(&queue, &group, 1, until).await.unwrap().partitions(), [P]);
}

#[tokio::test]
async fn the_next_pop_restarts_a_failed_first_scan() {
    let index = index();
    for _ in 0..2 {
        let group = index.group(QUEUE, GROUP);
        // Only a scan that runs can report a new failure.
        let ended =
            tokio::time::timeout(Duration::from_secs(20), index.scanner.await_first(&group, ScanWait::ToEnd)).await;
        assert!(ended.unwrap().is_err());
    }
}

/// Simulates a pop that finds the queue's only partition unavailable for an hour. `change` runs just before the pop
/// reports that result to the `ReadyIndex`.
async fn hold_during(change: impl FnOnce(&ReadyIndex)) -> (ReadyIndex, Arc<ReadyGroup>) {
    let index = index();
    let queue = queue_of(&index);
    let group = index.groups.get_or_create(QUEUE, GROUP);
    push(&index, P);
    let mut taken = index.take(&queue, &group, 1, ScanWait::ToEnd).await.unwrap();
    change(&index);
    taken.settle(P, Readiness::Hold(Hold::backlog(Instant::now() + HOUR)));
    drop(taken);
    (index, group)
}

#[tokio::test]
async fn a_hold_lasts_its_whole_time_with_any_number_of_brokers() {
    for has_peers in [false, true] {
        let (index, group) = hold_during(|index| index.peers.set_any(has_peers)).await;
        assert!(!group.state().has_ready());
        assert!(index.groups.agenda.first_alarm().is_some_and(|at| at > Instant::now() + HOUR / 2));
    }
}

#[tokio::test]
async fn a_hold_based_on_outdated_options_is_ignored() {
    let configure = |index: &ReadyIndex| {
        index.queues.forget(named("q"));
        index.options_changed(QUEUE, false);
    };
    let (index, group) = hold_during(configure).await;
    assert!(group.state().has_ready() && index.groups.agenda.first_alarm().is_none());
}

#[tokio::test]
async fn new_options_list_nothing_and_cause_checks_only_if_they_affect_waits() {
    for (keeps_waits, unchecked) in [(true, 0), (false, 1)] {
        let (index, group) = hold_during(|_| ()).await;
        index.options_changed(QUEUE, keeps_waits);
        assert_eq!((group.state().has_ready(), index.groups.unchecked(usize::MAX).len()), (false, unchecked));
    }
}

#[tokio::test]
async fn a_failed_check_fails_the_waiting_pop_and_is_repeated() {
    let (index, group) = hold_during(|_| ()).await;
    index.released(GROUP, P, Release::POSTPONED);
    let groups = [group];
    tokio::select! {
        biased;
        waited = index.checker.await_checks(&groups) => assert!(waited.is_err()),
        () = index.checker.run() => {}
    }
    assert_eq!(groups[0].state().begin_turn(9).len(), 1);
}

#[tokio::test]
async fn partitions_read_for_a_dropped_group_are_ignored() {
    let index = index();
    let group = index.groups.get_or_create(QUEUE, GROUP);
    index.forget_group(GROUP);
    index.scanner.seed(&[group], Vec::new(), 16).await.unwrap();
    assert!(!index.groups.get_or_create(QUEUE, GROUP).is_scanned());
}

#[tokio::test]
async fn pops_of_missing_queues_are_all_woken_only_if_the_name_of_a_new_queue_cannot_be_read() {
    let index = index();
    let (new, other) = (Waiter::new(None), Waiter::new(None));
    index.keyed.park(WakeKey::Queue(named("new").to_owned()), &new);
    index.keyed.park(WakeKey::Known(P), &other);
    push(&index, PartitionId(4));
    assert!(!new.was_woken());
    assert!(tokio::time::timeout(Duration::from_secs(20), new.woken()).await.is_ok());
    assert!(!other.was_woken());
}

#[tokio::test]
async fn an_event_in_a_named_partition_wakes_one_pop_of_each_group_that_it_concerns() {
    let index = index();
    let queue = queue_of(&index);
    let waiters = [(GROUP, P), (GROUP, P), (GroupId(9), P), (GROUP, PartitionId(9))].map(|(group, partition)| {
        let (state, waiter) = (index.partition(QUEUE, group, partition, true), Waiter::new(None));
        index.take_listed(&queue, &state, 1).settle(partition, Readiness::Empty);
        state.state().park(&waiter);
        waiter
    });
    let woken = || waiters.each_ref().map(|waiter| waiter.was_woken());
    index.options_changed(QUEUE, false);
    index.released(GROUP, P, Release::Redeliver);
    assert_eq!(woken(), [true, false, false, false]);
    push(&index, P);
    assert_eq!(woken(), [true, false, true, false]);
    index.forget_queue(QUEUE);
    assert_eq!(woken(), [true; 4]);
}

#[tokio::test]
async fn the_state_of_a_named_partition_lasts_as_long_as_its_pops() {
    let index = index();
    let state = index.partition(QUEUE, GROUP, P, true);
    let hold = Readiness::Hold(Hold::backlog(Instant::now() + HOUR));
    index.take_listed(&queue_of(&index), &state, 1).settle(P, hold);
    index.groups.named.sweep(Instant::now());
    assert_eq!((index.groups.all_with_named().len(), index.size().2), (1, 1));
    drop(state);
    index.groups.named.sweep(Instant::now());
    assert_eq!((index.groups.all_with_named().len(), index.groups.agenda.first_alarm()), (0, None));
}

#[tokio::test]
async fn pops_of_many_named_partitions_leave_nothing_behind() {
    let index = index();
    let queue = queue_of(&index);
    let hold = Readiness::Hold(Hold::backlog(Instant::now() + HOUR));
    index.take_listed(&queue, &ReadyGroup::private(QUEUE, GROUP, P), 1).settle(P, hold);
    assert_eq!((index.groups.all_with_named().len(), index.groups.agenda.first_alarm()), (0, None));
    for id in (0..3000).map(PartitionId) {
        index.take_listed(&queue, &index.partition(QUEUE, GROUP, id, true), 1).settle(id, hold);
    }
    index.groups.named.sweep(Instant::now());
    assert_eq!((index.groups.all_with_named().len(), index.groups.agenda.first_alarm()), (0, None));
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

#[tokio::test]
async fn a_stalled_scan_does_not_block_the_reset_after_a_failover() {
    // A fake database that accepts connections and never responds.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let store = Store::unreachable(silent.local_addr().unwrap().port(), Duration::from_secs(600));
    let index = ReadyIndex::new(store.clone(), QueueDirectory::new(store.clone()));
    let _group = index.groups.get_or_create(QUEUE, GROUP);
    index.rescans.everything();
    let started_over = async {
        let _scanning = silent.accept().await.unwrap();
        store.generation().advance();
        while index.groups.get(GROUP).is_some() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        ended = tokio::time::timeout(Duration::from_secs(20), started_over) => assert!(ended.is_ok()),
        () = index.run_rescans() => panic!("the rescans have ended"),
    }
}
