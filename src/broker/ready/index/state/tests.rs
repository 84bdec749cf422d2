//! Tests the state transitions of one consumer group's partitions.

use super::*;
use crate::store::unordered::checks::Wait;

const P: PartitionId = PartitionId(7);
const LEASE: LeaseMark = LeaseMark(1);
const HOUR: Duration = Duration::from_secs(3600);

fn hold(until: Instant, more: bool) -> Readiness {
    Readiness::Hold(Hold::leased(until, more, LEASE))
}

fn taken() -> GroupState {
    let mut group = GroupState::default();
    group.mark(P);
    assert_eq!(group.take(5), [P]);
    group
}

#[test]
fn the_age_of_the_first_ready_partition_is_seen() {
    let mut group = GroupState::default();
    let now = Instant::now();
    assert_eq!(group.ready_stats(now), ReadyStats { ready: 0, oldest: Duration::ZERO });
    group.mark(P);
    group.mark(PartitionId(8));
    let ready_stats = group.ready_stats(Instant::now() + Duration::from_secs(5));
    assert_eq!(ready_stats.ready, 2);
    assert!((5..8).contains(&ready_stats.oldest.as_secs()), "{ready_stats:?}");
}

#[test]
fn a_mark_during_a_claim_outlives_the_empty_verdict() {
    let mut group = taken();
    group.mark(P);
    group.settle(P, Readiness::Empty);
    assert_eq!(group.take(1), [P]);
    group.settle(P, Readiness::Empty);
    assert_eq!(group.size(), 0);
}

fn held(hold: Hold) -> GroupState {
    let mut group = taken();
    group.settle(P, Readiness::Hold(hold));
    group
}

/// A partition of an unordered queue whose messages are all leased.
fn running(awaits_ack: bool) -> Hold {
    Hold { until: Some(Instant::now() + HOUR), awaits_ack, ..Hold::UNKNOWN }
}

fn waits(duration: Duration) -> Option<Checked> {
    Some(Checked::Waits(Wait { duration, ends_with_message: true, admits_new: false, awaits_ack: false }))
}

#[derive(Debug, PartialEq, Eq)]
enum Next {
    Nothing,
    Check,
    Claim,
}

fn next(mut group: GroupState) -> Next {
    match (group.has_ready(), group.begin_turn(9).is_empty()) {
        (true, _) => Next::Claim,
        (false, false) => Next::Check,
        (false, true) => Next::Nothing,
    }
}

#[test]
fn a_finished_lease_is_offered_again_only_if_something_is_left() {
    for (more, mark, offered) in [(false, false, false), (true, false, true), (false, true, true)] {
        let mut group = held(Hold::leased(Instant::now() + HOUR, more, LEASE));
        if mark {
            group.mark(P);
        }
        assert!(group.take(1).is_empty(), "leased");
        group.released(P, Release::Finished(Some(LEASE)));
        assert_eq!((group.deadline_count(), group.size()), (0, usize::from(offered)));
        assert_eq!(!group.take(1).is_empty(), offered);
    }
}

#[test]
fn only_evidence_lists_a_waiting_partition_whenever_the_event_arrives() {
    let later = Instant::now() + HOUR;
    let (leased, limited) = (Hold::leased(later, false, LEASE), Hold { awaits_ack: true, ..Hold::backlog(later) });
    for (hold, release, expected) in [
        (leased, Release::Redeliver, Next::Claim),
        (leased, Release::POSTPONED, Next::Check),
        (leased, Release::ENDED, Next::Check),
        (Hold::backlog(later), Release::POSTPONED, Next::Check),
        (Hold::backlog(later), Release::ENDED, Next::Claim),
        (Hold::backlog(later), Release::acked(true), Next::Nothing),
        (limited, Release::acked(true), Next::Claim),
        (limited, Release::acked(false), Next::Check),
        (running(false), Release::acked(true), Next::Nothing),
        (running(true), Release::acked(false), Next::Check),
        (running(false), Release::POSTPONED, Next::Check),
    ] {
        let (mut afterwards, mut meanwhile) = (held(hold), taken());
        afterwards.released(P, release);
        meanwhile.released(P, release);
        meanwhile.settle(P, Readiness::Hold(hold));
        assert_eq!([&next(afterwards), &next(meanwhile)], [&expected; 2], "{hold:?}, {release:?}");
    }
}

#[test]
fn a_lease_is_ended_by_its_own_end_not_by_that_of_an_earlier_one() {
    for (ended, expected) in [(Some(LeaseMark(9)), Next::Nothing), (None, Next::Check)] {
        let mut group = held(Hold::leased(Instant::now() + HOUR, false, LEASE));
        group.released(P, Release::Finished(ended));
        assert_eq!((group.deadline_count(), next(group)), (1, expected));
    }
}

#[test]
fn a_deadline_lists_only_a_known_backlog() {
    let until = Instant::now() + HOUR;
    for (more, now, expected) in
        [(true, Instant::now(), Next::Nothing), (true, until, Next::Claim), (false, until, Next::Check)]
    {
        let mut group = held(Hold::leased(until, more, LEASE));
        group.pass_deadlines(now);
        assert_eq!(next(group), expected);
    }
}

#[test]
fn a_lease_that_ends_while_a_claim_runs_is_not_waited_for() {
    let until = Instant::now() + HOUR;
    let mut group = taken();
    group.released(P, Release::Redeliver);
    group.settle(P, hold(until, true));
    assert_eq!(group.take(1), [P]);
    group.settle(P, hold(until, true));
    assert_eq!((group.has_ready(), group.deadline_count()), (false, 1));
}

#[test]
fn an_event_during_a_check_repeats_it() {
    let events: [fn(&mut GroupState); 5] = [
        |group| group.mark(P),
        |group| group.released(P, Release::acked(false)),
        |group| group.released(P, Release::POSTPONED),
        |group| group.doubt_all(),
        |group| drop(group.begin_scan_checks(&[P])),
    ];
    for (nth, event) in events.into_iter().enumerate() {
        for result in [waits(HOUR), Some(Checked::Finished)] {
            let mut group = held(Hold::backlog(Instant::now() + HOUR));
            let first = group.begin_scan_checks(&[P])[0];
            event(&mut group);
            let second = group.begin_turn(9)[0];
            group.end_check(first, result, None);
            group.end_check(second, Some(Checked::Due), None);
            assert!(group.has_ready(), "event {nth}, {result:?}");
        }
    }
}

#[test]
fn a_push_does_not_wait_for_a_check() {
    let mut group = GroupState::default();
    let check = group.begin_scan_checks(&[P])[0];
    group.mark(P);
    group.end_check(check, Some(Checked::Finished), None);
    assert_eq!(group.take(1), [P]);
}

#[test]
fn an_event_is_checked_before_the_deadlines_that_new_options_have_outdated() {
    let mut group = GroupState::default();
    let partitions: Vec<_> = (0..100).map(PartitionId).collect();
    for check in group.begin_scan_checks(&partitions) {
        group.end_check(check, waits(HOUR), None);
    }
    group.doubt_all();
    group.released(P, Release::POSTPONED);
    assert_eq!(group.begin_turn(1)[0].0, P);
    assert_eq!(group.begin_turn(1000).len(), 99);
}

#[test]
fn a_pop_does_not_wait_for_the_checks_of_a_whole_wide_queue() {
    let mut group = GroupState::default();
    let partitions: Vec<_> = (0..30_000).map(PartitionId).collect();
    for check in group.begin_scan_checks(&partitions) {
        group.end_check(check, waits(HOUR), None);
    }
    group.doubt_all();
    assert_eq!(group.checks.awaited(), 10_000);
}

#[test]
fn a_scan_counts_as_a_fallback_only_if_no_event_follows() {
    for (is_reported, expected) in [(false, 1), (true, 0)] {
        let mut group = held(Hold::backlog(Instant::now() + HOUR));
        let check = group.begin_scan_checks(&[P])[0];
        group.end_check(check, Some(Checked::Due), Some("routine_scan"));
        assert_eq!((group.has_ready(), group.checks.fallbacks()), (true, None));
        if is_reported {
            group.released(P, Release::Redeliver);
        }
        group.tick(Instant::now() + HOUR);
        assert_eq!(group.checks.fallbacks(), Some(expected));
    }
}

#[test]
fn blocked_partitions_are_tried_one_at_a_time_until_one_is_still_blocked() {
    let mut group = GroupState::default();
    let blocked = Readiness::Blocked(Hold { until: None, ..Hold::backlog(Instant::now()) });
    (0..100).for_each(|id| group.mark(PartitionId(id)));
    group.take(100).into_iter().for_each(|partition| group.settle(partition, blocked));
    (1..4).for_each(|hours| group.tick(Instant::now() + HOUR * hours));
    assert_eq!(group.take(100), [PartitionId(0)]);
    group.settle(PartitionId(0), Readiness::Empty);
    assert_eq!(group.take(100), [PartitionId(1)]);
    group.settle(PartitionId(1), blocked);
    assert_eq!(group.begin_scan_checks(&[PartitionId(1), PartitionId(2)]), []);
    assert_eq!(next(group), Next::Nothing);
}

#[test]
fn no_pop_waits_in_a_closed_group() {
    let mut group = GroupState::default();
    let (early, late) = (Waiter::new(None), Waiter::new(None));
    group.park(&early);
    group.close();
    assert!(early.was_woken());
    group.park(&late);
    assert!(late.was_woken());
}

#[test]
fn parked_pops_are_woken_in_turn_and_once() {
    let mut group = GroupState::default();
    let (first, second) = (Waiter::new(None), Waiter::new(None));
    group.park(&first);
    group.park(&second);
    group.mark(P);
    assert!(first.was_woken() && !second.was_woken());
    group.mark(PartitionId(8));
    assert!(second.was_woken());
    let late = Waiter::new(None);
    group.park(&late);
    assert!(late.was_woken(), "something is ready already");
}

fn deferred() -> GroupState {
    let mut group = GroupState::default();
    group.note_arrival(P, false);
    group.mark(P);
    assert!(group.defer(P) && !group.has_ready());
    group
}

fn end_deferral(group: &mut GroupState) {
    group.pass_deadlines(Instant::now() + Duration::from_secs(1));
}

#[test]
fn a_deferred_partition_is_listed_only_if_a_check_finds_it_due() {
    for (checked, expected) in [(Checked::Finished, (0, false)), (Checked::Due, (1, true))] {
        let mut group = deferred();
        assert_eq!(group.begin_turn(9), []);
        end_deferral(&mut group);
        let check = group.begin_turn(9)[0];
        group.end_check(check, Some(checked), None);
        assert_eq!(((group.size(), group.has_ready()), group.deferred.len()), (expected, 0), "{checked:?}");
    }
}

#[test]
fn a_check_does_not_discard_messages_that_are_deferred_while_it_runs() {
    let mut group = deferred();
    end_deferral(&mut group);
    let check = group.begin_turn(9)[0];
    assert!(group.defer(P));
    group.end_check(check, Some(Checked::Finished), None);
    group.recall_deferred();
    assert_eq!(group.take(1), [P]);
}

#[test]
fn a_watch_ends_after_a_quiet_tick() {
    let mut group = deferred();
    for watched in [true, false] {
        group.tick(Instant::now());
        assert_eq!((group.watches.get(P).is_some(), group.deferred.len()), (watched, 1));
    }
}

#[test]
fn an_assigned_partition_is_not_left_to_a_broker_whose_lease_was_never_announced() {
    for is_assigned in [false, true] {
        let mut group = GroupState::default();
        group.note_arrival(P, is_assigned);
        assert_eq!(group.note_finished(P, Some(LeaseMark(3))), !is_assigned);
    }
}

#[test]
fn a_partition_that_cannot_be_watched_is_not_deferred() {
    let mut group = GroupState::default();
    (0..10_000).for_each(|id| group.note_arrival(PartitionId(100 + id), false));
    group.note_arrival(P, false);
    assert!(!group.defer(P));
}
