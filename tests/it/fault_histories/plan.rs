//! The plan of a history, which is generated from its seed. Each plan has only a few of the operations and faults, so
//! that one does not mask the effects of another.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// What clients do besides pushing, popping and acknowledging.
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
    /// A group registers before the first message, and does not pop again until the end.
    Absence,
}

/// A fault in a broker, in PostgreSQL or in the connection between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A connection closes before PostgreSQL receives a message.
    CutBefore,
    /// A connection closes after PostgreSQL has executed a message, but before the response arrives.
    CutAfter,
    /// All connections close, and new ones are refused for a while.
    Outage,
    /// All connections stall for a while, but stay open.
    Standstill,
    /// A statement is cancelled.
    Cancel,
    /// A PostgreSQL backend is terminated.
    EndSession,
    /// A PostgreSQL backend is paused with `SIGSTOP` for a while.
    PauseSession,
    /// The broker is paused with `SIGSTOP` for a while.
    PauseBroker,
    /// The broker is killed with `SIGKILL` and restarted.
    KillBroker,
    /// The broker is stopped gracefully and restarted.
    RestartBroker,
    /// Like `RestartBroker`, but the broker restarts with a clock that is far behind.
    ClockBack,
    /// Some peer notifications are lost.
    Deafness,
    /// Some responses from PostgreSQL are delayed.
    Lag,
    /// Several tables are locked in turn, and the sessions that wait for the lock are terminated.
    FailAtTables,
    /// Commits of messages hang, the broker loses their connections, and they take effect later.
    HangCommits,
    /// A backend is killed with `SIGKILL`, so PostgreSQL ends all other sessions and runs crash recovery.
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

/// A lease duration, in seconds, that outlasts a history. A consumer that has to wait for its expiry is reported as
/// stalled.
pub const A_LONG_LEASE: i64 = 90;

/// The consumer groups. "all" and "late" start at the oldest message, "late" after a delay. "new" gets only messages
/// that are pushed after it registers.
pub const GROUPS: [&str; 3] = ["all", "late", "new"];

/// The group that continuously long-polls the label of the queues.
pub const BY_LABEL: &str = "new, waits by label";

/// The setup of brokers and database on which a history runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// One broker, which gets no notifications and assigns no partitions.
    Alone,
    /// Two brokers on their own PostgreSQL server, which a fault may crash.
    Crashing,
    /// Two brokers on the shared server.
    Usual,
    /// Three brokers on the shared server. Every history kills brokers, and loses notifications from start to end.
    Three,
}

/// The seeds from this number to its double run on [`Place::Three`].
pub const THREE_BROKER_SEEDS: u64 = 6_000_000_000;
/// In half of the histories the partitions start here, as they would after retention has deleted one of their queue.
pub const RAISED_OFFSET: i64 = 5_000_000_000;

impl Place {
    pub fn of(seed: u64) -> Place {
        match seed % 6 {
            _ if (THREE_BROKER_SEEDS..2 * THREE_BROKER_SEEDS).contains(&seed) => Place::Three,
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

/// The settings, operations and faults of one history.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Which part of a history with a crossing this is. Each part makes other random choices.
    pub phase: u64,
    pub queues: usize,
    /// The number of partitions in each queue.
    pub partitions: usize,
    /// `dedupWindowSeconds`.
    pub window: i64,
    /// How many of [`GROUPS`] take part.
    pub groups: usize,
    pub lease_seconds: i64,
    /// Whether retention deletes messages a second after every group has completed them (`completedRetentionSeconds`).
    pub retains_unfinished: bool,
    /// The number of pushes of each producer, and of pops of each consumer.
    pub steps: usize,
    /// The percentage of requests that their clients abandon early.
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
        let mut faults: Vec<Fault> = FAULTS.sample(&mut rng, faults).copied().collect();
        if Place::of(seed) == Place::Crashing && rng.random_bool(0.7) {
            faults.push(Fault::CrashServer);
        }
        if Place::of(seed) == Place::Three {
            faults.truncate(1);
            faults.insert(0, Fault::KillBroker);
        }
        let mut operations: Vec<Operation> = OPERATIONS.sample(&mut rng, operations).copied().collect();
        if let Ok(wanted) = std::env::var("REGENT_IT_EVENTS") {
            let is_wanted = |name: String| wanted.split(',').any(|word| word == name);
            let crash = (Place::of(seed) == Place::Crashing).then_some(Fault::CrashServer);
            faults = FAULTS.into_iter().chain(crash).filter(|fault| is_wanted(format!("{fault:?}"))).collect();
            operations = OPERATIONS.into_iter().filter(|operation| is_wanted(format!("{operation:?}"))).collect();
        }
        let has_absence = operations.contains(&Operation::Absence);
        if has_absence {
            // These operations would delete the absent group's registration.
            operations.retain(|other| *other != Operation::DeleteGroup && !other.deletes_queue());
        }
        if operations.contains(&Operation::Encrypt) {
            // These operations would reset the queue's encryption option.
            operations.retain(|other| *other != Operation::Delay && !other.deletes_queue());
        }
        // A push creates a deleted queue again with the default deduplication window.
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

    /// The group that does not pop until the end, if the plan has one.
    pub fn absent(&self) -> Option<&'static str> {
        self.operations.contains(&Operation::Absence).then_some("late")
    }

    /// The name of a queue. All queues of a history share one label.
    pub fn queue(&self, nth: usize) -> String {
        format!("{}.q{nth}", self.label())
    }

    pub fn label(&self) -> String {
        format!("h{}", self.seed)
    }

    pub fn all_queues(&self) -> Vec<String> {
        (0..self.queues).map(|nth| self.queue(nth)).collect()
    }

    /// A separate random number generator for each client, and for the fault injector.
    pub fn chance(&self, who: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_mul(1_000).wrapping_add(100 * self.phase + who))
    }
}

/// Returns `drawn`, unless `REGENT_IT_EVENTS` overrides the setting with an entry such as `window=0`.
fn given<T: std::str::FromStr>(name: &str, drawn: T) -> T {
    let wanted = std::env::var("REGENT_IT_EVENTS").unwrap_or_default();
    let value = wanted.split(',').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    value.map_or(drawn, |value| value.parse::<T>().unwrap_or_else(|_| panic!("{name} cannot be {value}")))
}
