//! The steps of a history, and the proptest strategies that generate them.

use proptest::prelude::*;

use super::model::GROUPS;
use crate::ack::history::model::Status;

#[derive(Clone, Debug)]
pub enum Op {
    Push {
        partition: usize,
        count: usize,
        /// Whether the last message waits for the earlier ones of its partition.
        last_waits: bool,
    },
    /// Up to `workers` workers pop concurrently.
    Pop {
        group: usize,
        batch: usize,
        workers: usize,
    },
    /// A worker of this group is already waiting when a step happens.
    WaitDuring(usize, Box<Op>),
    Ack(Ack),
    Extend {
        nth_last: usize,
    },
    PassHour,
    /// Rewinds a partition to the last message of an earlier pop.
    Rewind {
        nth_last: usize,
    },
    Seek {
        group: usize,
        to_end: bool,
    },
    Replay {
        nth: usize,
        is_for_one: bool,
    },
    /// Erases one partition, or empties the queue.
    Erase(Option<usize>),
    Remove(usize),
    /// An operator retries a running or failed message now, or makes a dead letter of it.
    ChangeJob {
        group: usize,
        nth: usize,
        gives_up: bool,
    },
    /// An operator pauses or resumes a group in one partition.
    Switch {
        group: usize,
        partition: usize,
        is_paused: bool,
    },
    KillBroker(usize),
    Cross(Crossing),
}

/// An ack request for the messages of one pop, which `nth_last` counts from the latest.
#[derive(Clone, Debug)]
pub struct Ack {
    pub nth_last: usize,
    /// Each pick chooses among the unfinished messages that earlier picks have left. No pick means that all are completed.
    pub picks: Vec<(usize, Status)>,
    pub delay_hours: Option<i64>,
    pub keeps_lease: bool,
    pub via: Via,
}

#[derive(Clone, Copy, Debug)]
pub enum Via {
    Http,
    /// With a push in the same transaction.
    Transaction,
    Sql,
    LateCommit,
}

#[derive(Clone, Debug)]
pub enum Crossing {
    Move,
    Restore,
    /// A failover loses the commits of these steps.
    Failover(Vec<Op>),
    ClockJump {
        is_ahead: bool,
        during: Vec<Op>,
    },
    LateCommit(Status),
    /// The brokers read an ack from SQL only after its group has been rewound and has leased its messages again.
    LateSqlAck(Ack),
}

fn status() -> impl Strategy<Value = Status> {
    any::<u8>().prop_map(|kind| Status::drawn(kind, 9))
}

fn ack() -> impl Strategy<Value = Ack> {
    let picks = prop::collection::vec((0usize..8, status()), 0..4);
    let via = prop_oneof![2 => Just(Via::Http), 1 => Just(Via::Transaction), 1 => Just(Via::Sql)];
    (0usize..4, picks, prop::option::weighted(0.3, 0i64..3), prop::bool::weighted(0.3), via).prop_map(
        |(nth_last, picks, delay_hours, keeps_lease, via)| Ack { nth_last, picks, delay_hours, keeps_lease, via },
    )
}

/// A step that may make messages ready.
fn change() -> impl Strategy<Value = Op> {
    prop_oneof![
        5 => (0usize..2, 1usize..8, prop::bool::weighted(0.4))
            .prop_map(|(partition, count, last_waits)| Op::Push { partition, count, last_waits }),
        12 => ack().prop_map(Op::Ack),
        2 => Just(Op::PassHour),
        4 => (0..GROUPS.len(), 0usize..2, prop::bool::weighted(0.4))
            .prop_map(|(group, partition, is_paused)| Op::Switch { group, partition, is_paused }),
        3 => (0..GROUPS.len(), 0usize..20, any::<bool>()).prop_map(|(group, nth, gives_up)| Op::ChangeJob { group, nth, gives_up }),
        1 => (0..GROUPS.len(), prop::bool::weighted(0.3)).prop_map(|(group, to_end)| Op::Seek { group, to_end }),
        2 => (0usize..4).prop_map(|nth_last| Op::Rewind { nth_last }),
        2 => (0usize..8, any::<bool>()).prop_map(|(nth, is_for_one)| Op::Replay { nth, is_for_one }),
    ]
}

fn plain() -> impl Strategy<Value = Op> {
    prop_oneof![
        30 => change(),
        14 => (0..GROUPS.len(), 1usize..6, 1usize..4).prop_map(|(group, batch, workers)| Op::Pop { group, batch, workers }),
        4 => (0..GROUPS.len(), change()).prop_map(|(group, op)| Op::WaitDuring(group, Box::new(op))),
        3 => (0usize..4).prop_map(|nth_last| Op::Extend { nth_last }),
        1 => prop::option::of(0usize..2).prop_map(Op::Erase),
        3 => (0usize..40).prop_map(Op::Remove),
        1 => (0usize..2).prop_map(Op::KillBroker),
    ]
}

pub fn op() -> impl Strategy<Value = Op> {
    let steps = || prop::collection::vec(plain(), 1..12);
    let crossing = prop_oneof![
        Just(Crossing::Move),
        Just(Crossing::Restore),
        steps().prop_map(Crossing::Failover),
        (any::<bool>(), steps()).prop_map(|(is_ahead, during)| Crossing::ClockJump { is_ahead, during }),
        status().prop_map(Crossing::LateCommit),
        ack().prop_map(Crossing::LateSqlAck),
    ];
    prop_oneof![20 => plain(), 1 => crossing.prop_map(Op::Cross)]
}
