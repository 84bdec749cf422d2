//! What waits in the spool, as far as memory tells: whoever pushes to a partition of it goes behind.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::record::Record;
use crate::ids::{QueueName, TenantId};

/// First and longest pause before records are tried again that something else than the database holds up.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Records of one partition that the drain stores in well under a second.
const LAST_RECORDS: u64 = 10_000;
/// Partitions held up at a time of which the log speaks.
const HELD_LOGGED: usize = 16;

/// A partition by its names: it need not exist in PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PartitionName {
    /// The queue.
    pub queue: QueueName,
    /// Partition name.
    pub partition: String,
}

/// The records that wait, counted. A cheap clone.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    by_partition: HashMap<PartitionName, u64>,
    records: u64,
    bytes: u64,
    /// Admitted, and neither kept nor given up.
    on_their_way: u64,
    held: HashMap<PartitionName, Held>,
    round: u64,
    next_round: Option<(Instant, Duration)>,
}

/// Why records of a partition wait although the database is there.
#[derive(Clone, Debug)]
struct Held {
    reason: String,
    /// The round in which they were tried.
    round: u64,
    /// Times that PostgreSQL refused the first of them for what is in it.
    refusals: u32,
}

/// Records on their way to disk. They count from when this is made: whoever comes later goes behind. Dropped before they
/// are kept, they count no more, whoever has dropped them.
#[derive(Debug)]
pub struct Admitted {
    backlog: Backlog,
    name: PartitionName,
    records: u64,
    bytes: u64,
}

impl Admitted {
    /// They are on disk.
    pub fn keep(mut self) {
        (self.records, self.bytes) = (0, 0);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.backlog.remove(&self.name, self.records, self.bytes);
        self.backlog.state.lock().on_their_way -= 1;
    }
}

impl PartitionName {
    /// Where a record belongs.
    pub fn of(record: &Record) -> PartitionName {
        PartitionName { queue: record.header.called().to_owned(), partition: record.header.partition.clone() }
    }
}

impl Backlog {
    /// Counts a record that lies on disk.
    pub fn found(&self, record: &Record) {
        if let Some(admitted) = self.admit(PartitionName::of(record), 1, record.size(), u64::MAX) {
            admitted.keep();
        }
    }

    /// Counts records that are to be written; `None`: then more than `bytes_max` would wait.
    pub fn admit(&self, name: PartitionName, records: u64, bytes: u64, bytes_max: u64) -> Option<Admitted> {
        let mut state = self.state.lock();
        if state.bytes.saturating_add(bytes) > bytes_max {
            return None;
        }
        *state.by_partition.entry(name.clone()).or_default() += records;
        state.records += records;
        state.bytes += bytes;
        state.on_their_way += 1;
        Some(Admitted { backlog: self.clone(), name, records, bytes })
    }

    /// These wait no more.
    pub fn remove(&self, name: &PartitionName, records: u64, bytes: u64) {
        let mut state = self.state.lock();
        state.records = state.records.saturating_sub(records);
        state.bytes = state.bytes.saturating_sub(bytes);
        if let Some(count) = state.by_partition.get_mut(name) {
            *count = count.saturating_sub(records);
            if *count == 0 {
                state.by_partition.remove(name);
            }
        }
    }

    /// No file holds a record. What is still counted, unless it is on its way there, was lost with the disk, and nothing waits for it.
    pub fn nothing_is_left(&self) {
        let mut state = self.state.lock();
        if state.records > 0 && state.on_their_way == 0 {
            tracing::error!(records = state.records, "spooled records are missing from the disk");
            (state.records, state.bytes) = (0, 0);
            state.by_partition.clear();
            state.held.clear();
        }
    }

    /// Whether records of this partition wait.
    pub fn holds(&self, queue: QueueName<&str>, partition: &str) -> bool {
        let state = self.state.lock();
        let name = || PartitionName { queue: queue.to_owned(), partition: partition.to_owned() };
        state.records > 0 && state.by_partition.contains_key(&name())
    }

    /// Whether records of this tenant wait.
    pub fn holds_tenant(&self, tenant: TenantId) -> bool {
        self.state.lock().by_partition.keys().any(|name| name.queue.tenant == tenant)
    }

    /// Whether the drain is about to store the last records of this partition.
    pub fn is_passing(&self, queue: QueueName<&str>, partition: &str) -> bool {
        let state = self.state.lock();
        let name = PartitionName { queue: queue.to_owned(), partition: partition.to_owned() };
        state.by_partition.get(&name).is_some_and(|records| *records <= LAST_RECORDS) && !state.held.contains_key(&name)
    }

    /// Records that wait.
    pub fn records(&self) -> u64 {
        self.state.lock().records
    }

    /// Begins a round if one is due, and answers its number. What is held up is tried once in each; the more rounds in a row
    /// leave something, the rarer they are.
    pub fn round(&self) -> u64 {
        let mut state = self.state.lock();
        if state.held.is_empty() {
            state.next_round = None;
        } else {
            let now = Instant::now();
            let (due, pause) = state.next_round.unwrap_or((now, PAUSES.0));
            if now >= due {
                state.round += 1;
                state.next_round = Some((now + pause, (pause * 2).min(PAUSES.1)));
            }
        }
        state.round
    }

    /// Something else than the database holds up what comes next of this partition. Answers how often it was refused for what is
    /// in it.
    pub fn hold(&self, name: &PartitionName, reason: String, is_refused: bool) -> u32 {
        let mut state = self.state.lock();
        let round = state.round;
        if state.held.len() < HELD_LOGGED && !state.held.contains_key(name) {
            tracing::warn!(
                reason,
                queue = name.queue.name,
                partition = name.partition,
                "the spooled messages of a partition cannot be stored yet; will retry"
            );
        }
        let held = state.held.entry(name.clone()).or_insert(Held { reason: String::new(), round, refusals: 0 });
        held.reason = reason;
        held.round = round;
        held.refusals += u32::from(is_refused);
        held.refusals
    }

    /// Something of the partition could be stored, or was put aside.
    pub fn release(&self, name: &PartitionName) {
        self.state.lock().held.remove(name);
    }

    /// Whether the partition was found to be held up in this round.
    pub fn is_held(&self, name: &PartitionName) -> bool {
        let state = self.state.lock();
        state.held.get(name).is_some_and(|held| held.round == state.round)
    }

    /// Whether PostgreSQL has refused the first record of the partition for what is in it.
    pub fn is_refused(&self, name: &PartitionName) -> bool {
        self.state.lock().held.get(name).is_some_and(|held| held.refusals > 0)
    }

    /// Partitions that something else than the database holds up, and why one of them is.
    pub fn held(&self) -> (u64, Option<String>) {
        let state = self.state.lock();
        let reason = state.held.iter().next();
        let reason = reason.map(|(name, held)| format!("{}/{}: {}", name.queue.name, name.partition, held.reason));
        (state.held.len() as u64, reason)
    }
}
