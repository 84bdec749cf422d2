//! Tests of the checker itself. It must report the violation in each small, constructed history, and accept the same
//! history without the violation.

use super::judge::Judge;
use super::log::{Lane, Stored};
use super::plan::Plan;
use super::story::{Acked, Event, Got, Moment, Pushed, Target, Told, What};

const SECOND: Moment = 1_000_000;

/// A valid history: the messages 0, 1 and 2 are pushed to one partition in order, and one group consumes them.
struct Tale {
    plan: Plan,
    events: Vec<Event>,
    lane: Lane,
}

fn at(second: Moment, what: What) -> Event {
    Event { broker: 0, sent: second * SECOND, ended: second * SECOND + SECOND / 10, is_answered: true, what }
}

fn push(second: Moment, n: u64, key: &str, told: Told) -> Event {
    at(second, What::Push(vec![Pushed { queue: 0, partition: 0, key: key.to_owned(), n, id: None, told }]))
}

fn pop(second: Moment, numbers: &[u64], auto_ack: bool) -> Event {
    let got = numbers.iter().map(|n| Got { lane: "lane".to_owned(), n: *n, attempt: 1 }).collect();
    at(second, What::Pop { group: "all", batch: 10, auto_ack, lease_seconds: 2, registers: Some(0), got })
}

fn ack(second: Moment, numbers: &[u64]) -> Event {
    let item = |n: &u64| Acked {
        lane: "lane".to_owned(),
        n: *n,
        status: "completed",
        success: Some(true),
        is_noop: false,
        has_lease: true,
    };
    at(second, What::Ack { group: "all", items: numbers.iter().map(item).collect() })
}

impl Tale {
    fn new() -> Tale {
        let mut plan = Plan::drawn(0);
        (plan.queues, plan.partitions, plan.groups, plan.window) = (1, 1, 1, 3600);
        (plan.retains_unfinished, plan.operations, plan.faults) = (false, Vec::new(), Vec::new());
        let stored = |n: u64| Stored {
            n,
            id: format!("id{n}"),
            key: format!("u{n}"),
            created_at: format!("2000-01-01T00:00:00.000{n:03}Z"),
            committed: (n as Moment + 1) * SECOND + SECOND / 20,
            is_plain: true,
        };
        let lane =
            Lane { id: "lane".to_owned(), queue: 0, partition: 0, first: 0, messages: (0..3).map(stored).collect() };
        let events = vec![
            push(1, 0, "u0", Told::Queued(0)),
            push(2, 1, "u1", Told::Queued(1)),
            push(3, 2, "u2", Told::Queued(2)),
            pop(10, &[0, 1], false),
            ack(11, &[0, 1]),
            pop(20, &[2], false),
            ack(21, &[2]),
        ];
        Tale { plan, events, lane }
    }

    fn verdict(&self) -> Vec<String> {
        let lanes = std::slice::from_ref(&self.lane);
        Judge { plan: &self.plan, events: &self.events, lanes, healed: 30 * SECOND }.verdict()
    }

    /// Applies a change to the valid history. Returns the first violation, or an empty string if there is none.
    #[track_caller]
    fn with(change: impl FnOnce(&mut Tale)) -> String {
        let mut told = Tale::new();
        assert_eq!(told.verdict(), Vec::<String>::new());
        change(&mut told);
        told.verdict().into_iter().next().unwrap_or_default()
    }
}

#[test]
fn a_push_that_was_answered_wrongly_is_noticed() {
    let lost = Tale::with(|told| told.events.push(push(4, 3, "u3", Told::Queued(3))));
    assert!(lost.contains("#3 (u3) in 0/0 was queued and is lost"), "{lost}");
    let refused = Tale::with(|told| told.events[2] = push(3, 2, "u2", Told::Refused));
    assert!(refused.contains("#2 (u2) in 0/0 is stored though"), "{refused}");
    let duplicate = Tale::with(|told| told.events.push(push(4, 3, "u3", Told::Duplicate)));
    assert!(duplicate.contains("there is no original of it"), "{duplicate}");
    let is_right = Tale::with(|told| told.events.push(push(4, 3, "u2", Told::Duplicate)));
    assert_eq!(is_right, "");
    let swallowed = Tale::with(|told| {
        told.plan.window = 0;
        told.events.push(push(4, 3, "u2", Told::Duplicate));
    });
    assert!(swallowed.contains("there is no original of it"), "without a window every key is new: {swallowed}");
    let twice = Tale::with(|told| {
        told.lane.messages[2].key = "u1".to_owned();
        told.events[2] = push(3, 2, "u1", Told::Queued(2));
    });
    assert!(twice.contains("u1 is stored twice in (0, 0) within its window"), "{twice}");
}

#[test]
fn messages_out_of_order_are_noticed() {
    let overtaken = Tale::with(|told| {
        told.lane.messages.swap(0, 1);
        told.events[0] = push(1, 0, "u0", Told::Queued(1));
        told.events[1] = push(2, 1, "u1", Told::Queued(0));
        told.events[3] = pop(10, &[1, 0], false);
    });
    assert!(overtaken.contains("#0 was answered before #1 was sent, and stands behind it"), "{overtaken}");
    let skipped = Tale::with(|told| told.events[3] = pop(10, &[0, 2], false));
    assert!(skipped.contains("all got [0, 2]"), "{skipped}");
}

#[test]
fn ids_out_of_order_or_changed_are_noticed() {
    let unsorted = Tale::with(|told| told.lane.messages[2].id = "id0a".to_owned());
    assert!(unsorted.contains("sorts before its predecessor"), "{unsorted}");
    let later = Tale::with(|told| {
        told.lane.messages[2].id = "id0a".to_owned();
        told.lane.messages[2].created_at = "2000-01-01T00:00:00.001000Z".to_owned();
    });
    assert_eq!(later, "");
    let changed = Tale::with(|told| {
        let What::Push(items) = &mut told.events[0].what else { panic!("not a push") };
        items[0].id = Some("another".to_owned());
    });
    assert!(changed.contains("#0 was accepted as another and is stored as id0"), "{changed}");
}

#[test]
fn a_spooled_message_that_outlives_its_queue_or_is_lost_after_the_deletion_is_noticed() {
    let deletion = |second| at(second, What::DeleteQueue { queue: 0 });
    let outlived = Tale::with(|told| {
        told.events[0] = push(-1, 0, "u0", Told::Buffered);
        told.events.push(deletion(0));
    });
    assert!(outlived.contains("#0 has outlived the deletion"), "{outlived}");
    let quarantined = Tale::with(|told| told.events.extend([push(-1, 3, "u3", Told::Buffered), deletion(0)]));
    assert_eq!(quarantined, "");
    let lost = Tale::with(|told| told.events.extend([deletion(0), push(4, 3, "u3", Told::Buffered)]));
    assert!(lost.contains("#3 (u3) in 0/0 was told Buffered, is not stored"), "{lost}");
}

#[test]
fn what_a_group_never_gets_or_gets_again_is_noticed() {
    let never = Tale::with(|told| told.events.truncate(5));
    assert!(never.contains("all never got [2]"), "{never}");
    let again = Tale::with(|told| told.events.push(pop(22, &[1, 2], false)));
    assert!(again.contains("and got 1 again"), "{again}");
    let seek = |second| at(second, What::Seek { group: "all", queue: 0, to: Target::Beginning });
    let sought = Tale::with(|told| told.events.extend([seek(22), pop(23, &[0, 1, 2], false)]));
    assert_eq!(sought, "");
    let seek_is_lost = Tale::with(|told| told.events.push(seek(22)));
    assert!(seek_is_lost.contains("all never got [0, 1, 2]"), "{seek_is_lost}");
}

#[test]
fn an_answer_that_was_lost_excuses_what_it_may_have_taken() {
    let mut lost = pop(20, &[], true);
    lost.is_answered = false;
    let excused = Tale::with(|told| {
        told.events.truncate(5);
        told.events.push(lost.clone());
    });
    assert_eq!(excused, "");
    let came_later = Tale::with(|told| {
        told.events.truncate(5);
        told.events.push(lost);
        told.lane.messages[2].committed = 29 * SECOND;
    });
    assert!(came_later.contains("all never got [2]"), "{came_later}");
}

#[test]
fn two_holders_of_one_partition_are_noticed() {
    let both = Tale::with(|told| {
        told.events.truncate(5);
        told.events.extend([pop(20, &[2], false), pop(21, &[2], false), ack(23, &[2])]);
    });
    assert!(both.contains("I2: all got lane twice within one lease"), "{both}");
    let expired = Tale::with(|told| {
        told.events.truncate(5);
        told.events.extend([pop(20, &[2], false), pop(23, &[2], false), ack(24, &[2])]);
    });
    assert_eq!(expired, "");
}

#[test]
fn a_seek_before_the_deletion_of_its_queue_entitles_a_new_group_to_nothing() {
    let reports_a_loss = |tale: &Tale| tale.verdict().iter().any(|wrong| wrong.starts_with("I11: new never got"));
    let mut tale = Tale::new();
    tale.plan.groups = 3;
    tale.events.insert(0, at(0, What::Seek { group: "new", queue: 0, to: Target::Beginning }));
    assert!(reports_a_loss(&tale));
    tale.events.insert(1, at(0, What::DeleteQueue { queue: 0 }));
    assert!(!reports_a_loss(&tale));
}
