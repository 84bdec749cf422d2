//! The steps of a history and the options of its queue, and how they are drawn.

use proptest::prelude::*;

use super::model::Options;
use super::retries::Retries;
use super::watched::{GROUPS, PARTITIONS};

#[derive(Clone, Debug)]
pub enum Op {
    Push {
        partition: usize,
        ids: Vec<u8>,
    },
    Pop {
        partition: usize,
        group: usize,
        batch: usize,
    },
    Ack {
        group: usize,
        leases: Vec<LeaseRef>,
        picks: Vec<Pick>,
    },
    /// An earlier ack call, counted from the latest, is sent again without its leases.
    Resend {
        nth_last: usize,
    },
    Extend {
        nth_last: usize,
    },
    /// A consumer pops and dies without an ack, so many times in a row.
    Crash {
        partition: usize,
        group: usize,
        batch: usize,
        times: usize,
    },
    /// A consumer reports the first message as failed and waits for the retry delay, so many times in a row.
    Fail {
        partition: usize,
        group: usize,
        times: usize,
    },
    Expire,
    ReleaseHeld,
    Seek {
        group: usize,
        partition: Option<usize>,
        to: Destination,
    },
    DeleteGroup {
        group: usize,
        keep_registration: bool,
    },
    Purge {
        partition: usize,
        to: usize,
    },
    Retain {
        partition: usize,
        to: usize,
    },
}

/// Where a seek goes.
#[derive(Clone, Copy, Debug)]
pub enum Destination {
    Beginning,
    End,
    /// The commit time of the message that was pushed as this one, over all partitions.
    MessageOf(usize),
}

/// A batch that the group has popped, counted from the latest, and how the ack names its lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRef {
    pub nth_last: usize,
    pub naming: u8,
}

/// What the ack says of it.
#[derive(Clone, Debug)]
pub enum Pick {
    /// Everything delivered, as completed: what the fast path is for.
    Whole,
    /// One message of the batch.
    One(usize, u8),
    /// Any id.
    Id(u8, u8),
}

/// Half of the ids come from a small set, so that most partitions store some id several times.
fn id() -> impl Strategy<Value = u8> {
    prop_oneof![0u8..3, 0u8..40]
}

pub fn op() -> impl Strategy<Value = Op> {
    let partition = 0..PARTITIONS;
    let group = 0..GROUPS.len();
    let nth_last = prop_oneof![6 => Just(0usize), 2 => Just(1), 1 => 2usize..5];
    let lease = (nth_last.clone(), prop_oneof![1 => Just(0u8), 6 => 0u8..14])
        .prop_map(|(nth_last, naming)| LeaseRef { nth_last, naming });
    let leases = prop_oneof![4 => prop::collection::vec(lease.clone(), 1), 1 => prop::collection::vec(lease, 2)];
    let pick = prop_oneof![
        1 => Just(Pick::Whole),
        6 => (0usize..8, any::<u8>()).prop_map(|(nth, kind)| Pick::One(nth, kind)),
        1 => (id(), any::<u8>()).prop_map(|(id, kind)| Pick::Id(id, kind)),
    ];
    let picks = prop_oneof![2 => Just(vec![Pick::Whole]), 3 => prop::collection::vec(pick, 1..4)];
    let ids = prop::collection::vec(id(), 1..6);
    let to = prop_oneof![
        2 => Just(Destination::Beginning),
        1 => Just(Destination::End),
        3 => (0usize..30).prop_map(Destination::MessageOf),
    ];
    prop_oneof![
        4 => (partition.clone(), ids).prop_map(|(partition, ids)| Op::Push { partition, ids }),
        8 => (partition.clone(), group.clone(), 1usize..7).prop_map(|(partition, group, batch)| Op::Pop { partition, group, batch }),
        3 => (partition.clone(), group.clone(), 1usize..7, 1usize..5).prop_map(|(partition, group, batch, times)| Op::Crash { partition, group, batch, times }),
        1 => (partition.clone(), group.clone(), 2usize..4).prop_map(|(partition, group, times)| Op::Fail { partition, group, times }),
        12 => (group.clone(), leases, picks).prop_map(|(group, leases, picks)| Op::Ack { group, leases, picks }),
        5 => nth_last.prop_map(|nth_last| Op::Resend { nth_last }),
        1 => (0usize..3).prop_map(|nth_last| Op::Extend { nth_last }),
        1 => Just(Op::Expire),
        1 => Just(Op::ReleaseHeld),
        2 => (group.clone(), prop::option::of(partition.clone()), to).prop_map(|(group, partition, to)| Op::Seek { group, partition, to }),
        1 => (group, any::<bool>()).prop_map(|(group, keep_registration)| Op::DeleteGroup { group, keep_registration }),
        1 => (partition.clone(), 0usize..12).prop_map(|(partition, to)| Op::Purge { partition, to }),
        1 => (partition, 0usize..12).prop_map(|(partition, to)| Op::Retain { partition, to }),
    ]
}

/// The options of a history's queue.
pub fn options() -> impl Strategy<Value = Options> {
    (0i32..4, prop::bool::weighted(0.7), Retries::drawn()).prop_map(|(retry_limit, dead_letters, retries)| Options {
        retry_limit,
        dead_letters,
        retries,
    })
}
