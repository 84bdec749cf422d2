//! What happens in a history: drawn from its seed. Each has only some of the operations and faults, so that none hides another.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// What clients do beside pushing, popping and acknowledging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    SeekBack,
    SeekToEnd,
    DeleteGroup,
    DeleteQueue,
    /// A queue is deleted while the spools hold messages for it.
    DeleteSpooledQueue,
    /// Pushes go to the spools for a while.
    Maintenance,
    /// Messages are held back for a while, by `delayedProcessing`.
    Delay,
    /// From now on messages are encrypted.
    Encrypt,
    /// A group registers before the first message and comes back at the end.
    Absence,
}

/// What befalls a broker or its way to PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A connection ends before a message to PostgreSQL arrives.
    CutBefore,
    /// A connection ends when PostgreSQL has done what it was asked, before its answer.
    CutAfter,
    /// Every connection ends, and none is made for a while.
    Outage,
    /// Nothing moves for a while, though every connection stays open.
    Standstill,
    /// A statement is cancelled.
    Cancel,
    /// A server process is ended.
    EndSession,
    /// A server process stands still for a while.
    PauseSession,
    /// The broker stands still for a while.
    PauseBroker,
    /// `kill -9` of the broker, and a new start.
    KillBroker,
    /// A graceful stop, and a new start.
    RestartBroker,
    /// The same, with a clock that is far behind.
    ClockBack,
    /// Notifications are lost.
    Deafness,
    /// Some answers of PostgreSQL come late.
    Lag,
    /// One table after the other is locked, and the sessions that wait for it are ended.
    FailAtTables,
    /// Commits of messages hang, the broker loses their connections, and they take effect later.
    HangCommits,
    /// A server process is killed: PostgreSQL ends all others and recovers.
    CrashServer,
}

impl Operation {
    pub fn deletes_queue(&self) -> bool {
        matches!(self, Operation::DeleteQueue | Operation::DeleteSpooledQueue)
    }
}

const OPERATIONS: [Operation; 9] = [
    Operation::SeekBack,
    Operation::SeekToEnd,
    Operation::DeleteGroup,
    Operation::DeleteQueue,
    Operation::DeleteSpooledQueue,
    Operation::Maintenance,
    Operation::Delay,
    Operation::Encrypt,
    Operation::Absence,
];

const FAULTS: [Fault; 15] = [
    Fault::CutBefore,
    Fault::CutAfter,
    Fault::Outage,
    Fault::Standstill,
    Fault::Cancel,
    Fault::EndSession,
    Fault::PauseSession,
    Fault::PauseBroker,
    Fault::KillBroker,
    Fault::RestartBroker,
    Fault::ClockBack,
    Fault::Deafness,
    Fault::Lag,
    Fault::FailAtTables,
    Fault::HangCommits,
];

/// Seconds of a lease that does not end within a history: whoever waits for its end waits for too long.
pub const A_LONG_LEASE: i64 = 90;

/// Readers that share their position: the name says where they begin.
pub const GROUPS: [&str; 3] = ["all", "late", "new"];

/// The group that waits for the label all the time.
pub const BY_LABEL: &str = "new, waits by label";

/// Where a history takes place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// One broker: it looks around less than two do.
    Alone,
    /// Two brokers on a server of their own, which may crash.
    Crashing,
    /// Two brokers.
    Usual,
}

impl Place {
    pub fn of(seed: u64) -> Place {
        match seed % 6 {
            0 => Place::Alone,
            1 => Place::Crashing,
            _ => Place::Usual,
        }
    }
}

/// Whether a broker uses guarded writes. Like [`Place::of`], this is the same for all seeds that share a stage.
pub fn has_guarded_writes(seed: u64, broker: usize) -> bool {
    let drawn = match seed % 6 {
        1 | 4 => broker == 0,
        3 => false,
        _ => true,
    };
    given("guarded_writes", drawn)
}

/// One history.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Which part of a history with a crossing this is. Each part makes other random choices.
    pub phase: u64,
    pub queues: usize,
    /// Partitions of each.
    pub partitions: usize,
    /// `dedupWindowSeconds`.
    pub window: i64,
    /// How many of [`GROUPS`].
    pub groups: usize,
    pub lease_seconds: i64,
    /// Whether what every group has finished is deleted after a second (`completedRetentionSeconds`).
    pub retains_unfinished: bool,
    /// What each client does, in requests.
    pub steps: usize,
    /// Of a hundred requests, how many are given up by their clients.
    pub hang_ups: u32,
    /// Whether the group "new" pops only by partition name, and begins before the partitions exist.
    pub polls_by_name: bool,
    pub operations: Vec<Operation>,
    pub faults: Vec<Fault>,
}

impl Plan {
    pub fn drawn(seed: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed);
        let (operations, faults) = (rng.random_range(0..3), rng.random_range(0..4));
        let mut faults: Vec<Fault> = FAULTS.choose_multiple(&mut rng, faults).copied().collect();
        if Place::of(seed) == Place::Crashing && rng.random_bool(0.7) {
            faults.push(Fault::CrashServer);
        }
        let mut operations: Vec<Operation> = OPERATIONS.choose_multiple(&mut rng, operations).copied().collect();
        if let Ok(wanted) = std::env::var("REGENT_IT_EVENTS") {
            let is_wanted = |name: String| wanted.split(',').any(|word| word == name);
            let crash = (Place::of(seed) == Place::Crashing).then_some(Fault::CrashServer);
            faults = FAULTS.into_iter().chain(crash).filter(|fault| is_wanted(format!("{fault:?}"))).collect();
            operations = OPERATIONS.into_iter().filter(|operation| is_wanted(format!("{operation:?}"))).collect();
        }
        let has_absence = operations.contains(&Operation::Absence);
        if has_absence {
            // These take its registration away.
            operations.retain(|other| *other != Operation::DeleteGroup && !other.deletes_queue());
        }
        if operations.contains(&Operation::Encrypt) {
            // These give the queue other options.
            operations.retain(|other| *other != Operation::Delay && !other.deletes_queue());
        }
        // A queue that a push makes again has the usual window.
        let window = match operations.iter().any(Operation::deletes_queue) {
            true => 3600,
            false => given("window", [0, 1, 3600, 3600][rng.random_range(0..4)]),
        };
        let polls_by_name = given("polls_by_name", rng.random_ratio(1, 3));
        let groups_min = if polls_by_name { GROUPS.len() } else { 1 + usize::from(has_absence) };
        Plan {
            seed,
            phase: 0,
            queues: given("queues", rng.random_range(1..3)),
            partitions: given("partitions", rng.random_range(1..5)),
            window,
            groups: given::<usize>("groups", rng.random_range(1..=GROUPS.len())).max(groups_min),
            lease_seconds: given("lease_seconds", [1, 2, 2, A_LONG_LEASE][rng.random_range(0..4)]),
            retains_unfinished: given("retains_unfinished", rng.random_ratio(1, 4)),
            steps: given("steps", rng.random_range(6..16)),
            hang_ups: given("hang_ups", [0, 0, 10][rng.random_range(0..3)]),
            polls_by_name,
            operations,
            faults,
        }
    }

    /// The group that is away until the end.
    pub fn absent(&self) -> Option<&'static str> {
        self.operations.contains(&Operation::Absence).then_some("late")
    }

    /// The name of a queue. All of them have one label in common.
    pub fn queue(&self, nth: usize) -> String {
        format!("{}.q{nth}", self.label())
    }

    pub fn label(&self) -> String {
        format!("h{}", self.seed)
    }

    pub fn all_queues(&self) -> Vec<String> {
        (0..self.queues).map(|nth| self.queue(nth)).collect()
    }

    /// A source of chance for one of those who take part.
    pub fn chance(&self, who: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_mul(1_000).wrapping_add(100 * self.phase + who))
    }
}

/// A setting of the plan: as drawn, unless `REGENT_IT_EVENTS` has a word like `window=0`.
fn given<T: std::str::FromStr>(name: &str, drawn: T) -> T {
    let wanted = std::env::var("REGENT_IT_EVENTS").unwrap_or_default();
    let value = wanted.split(',').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    value.map_or(drawn, |value| value.parse::<T>().unwrap_or_else(|_| panic!("{name} cannot be {value}")))
}
