//! Counts the spooled records of each partition in memory. While a partition has any, new pushes to it must also be
//! spooled, to preserve their order.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::record::Record;
use crate::ids::{QueueName, TenantId};

/// The initial and maximum retry delay for spooled messages that cannot be stored although the database is up.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// A partition with at most this many spooled records can be written to PostgreSQL in well under a second.
const NEARLY_DRAINED_MAX: u64 = 10_000;
/// A warning is logged for at most this many partitions whose spooled messages cannot be stored.
const BLOCKED_LOGGED_MAX: usize = 16;

/// Identifies a partition by name, because it may not exist in PostgreSQL yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PartitionName {
    pub queue: QueueName,
    pub partition: String,
}

/// The number and size of the spooled records that are not stored in PostgreSQL yet. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    by_partition: HashMap<PartitionName, u64>,
    records: u64,
    bytes: u64,
    /// The number of spool writes that are counted in `records`, but have neither reached the disk nor failed yet.
    writes_in_flight: u64,
    blocked: HashMap<PartitionName, Blocked>,
    round: u64,
    next_round: Option<(Instant, Duration)>,
}

/// The state of a partition whose spooled records cannot be stored although the database is available.
#[derive(Clone, Debug)]
struct Blocked {
    reason: String,
    /// The retry round (`State::round`) in which this partition last failed. It is retried in the next round.
    round: u64,
    /// How often PostgreSQL has rejected the partition's first record because of its content.
    refusals: u32,
}

/// A guard for records that are being written to the spool. They already count as spooled, so that later pushes to
/// their partition are spooled too. Dropping the guard without calling `keep` removes them from the count.
#[derive(Debug)]
pub struct Admitted {
    backlog: Backlog,
    name: PartitionName,
    records: u64,
    bytes: u64,
}

impl Admitted {
    /// Keeps the records counted as spooled. Call this once they are safely on disk.
    pub fn keep(mut self) {
        (self.records, self.bytes) = (0, 0);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.backlog.remove(&self.name, self.records, self.bytes);
        self.backlog.state.lock().writes_in_flight -= 1;
    }
}

impl PartitionName {
    pub fn of(record: &Record) -> PartitionName {
        PartitionName { queue: record.header.queue_name().to_owned(), partition: record.header.partition.clone() }
    }
}

impl Backlog {
    /// Counts a record that was found in an existing spool file.
    pub fn add_existing(&self, record: &Record) {
        if let Some(admitted) = self.admit(PartitionName::of(record), 1, record.size(), u64::MAX) {
            admitted.keep();
        }
    }

    /// Counts records that are about to be spooled. Returns `None` if the spool would then exceed `bytes_max`.
    pub fn admit(&self, name: PartitionName, records: u64, bytes: u64, bytes_max: u64) -> Option<Admitted> {
        let mut state = self.state.lock();
        if state.bytes.saturating_add(bytes) > bytes_max {
            return None;
        }
        *state.by_partition.entry(name.clone()).or_default() += records;
        state.records += records;
        state.bytes += bytes;
        state.writes_in_flight += 1;
        Some(Admitted { backlog: self.clone(), name, records, bytes })
    }

    /// Stops counting records that have left the spool, or that could not be written to it.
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

    /// Call this when no spool file holds a record. If records are still counted and no write is in flight, they were
    /// lost from the disk, so the counts are reset.
    pub fn reset_if_lost(&self) {
        let mut state = self.state.lock();
        if state.records > 0 && state.writes_in_flight == 0 {
            tracing::error!(records = state.records, "spooled records are missing from the disk");
            (state.records, state.bytes) = (0, 0);
            state.by_partition.clear();
            state.blocked.clear();
        }
    }

    /// Whether the partition has spooled records.
    pub fn holds(&self, queue: QueueName<&str>, partition: &str) -> bool {
        let state = self.state.lock();
        let name = || PartitionName { queue: queue.to_owned(), partition: partition.to_owned() };
        state.records > 0 && state.by_partition.contains_key(&name())
    }

    /// Whether the queue has spooled records.
    pub fn holds_queue(&self, queue: &QueueName) -> bool {
        self.state.lock().by_partition.keys().any(|name| name.queue == *queue)
    }

    /// Whether the tenant has spooled records.
    pub fn holds_tenant(&self, tenant: TenantId) -> bool {
        self.state.lock().by_partition.keys().any(|name| name.queue.tenant == tenant)
    }

    /// Whether the partition has only a few spooled records, and storing them has not failed. They will then be in
    /// PostgreSQL shortly.
    pub fn is_nearly_drained(&self, queue: QueueName<&str>, partition: &str) -> bool {
        let state = self.state.lock();
        let name = PartitionName { queue: queue.to_owned(), partition: partition.to_owned() };
        state.by_partition.get(&name).is_some_and(|records| *records <= NEARLY_DRAINED_MAX)
            && !state.blocked.contains_key(&name)
    }

    /// The total number of spooled records.
    pub fn records(&self) -> u64 {
        self.state.lock().records
    }

    /// Returns the number of the current retry round, and starts a new round if one is due. A partition whose records
    /// could not be stored is retried once per round. The time between rounds doubles while such partitions remain.
    pub fn round(&self) -> u64 {
        let mut state = self.state.lock();
        if state.blocked.is_empty() {
            state.next_round = None;
        } else {
            let now = Instant::now();
            let (due, backoff) = state.next_round.unwrap_or((now, BACKOFF_RANGE.0));
            if now >= due {
                state.round += 1;
                state.next_round = Some((now + backoff, (backoff * 2).min(BACKOFF_RANGE.1)));
            }
        }
        state.round
    }

    /// Records that the partition's spooled records could not be stored, so it is skipped until the next retry. Returns
    /// how often PostgreSQL has rejected its first record because of its content.
    pub fn block(&self, name: &PartitionName, reason: String, is_refused: bool) -> u32 {
        let mut state = self.state.lock();
        let round = state.round;
        if state.blocked.len() < BLOCKED_LOGGED_MAX && !state.blocked.contains_key(name) {
            tracing::warn!(
                reason,
                queue = name.queue.name,
                partition = name.partition,
                "the spooled messages of a partition cannot be stored yet; will retry"
            );
        }
        let held = state.blocked.entry(name.clone()).or_insert(Blocked { reason: String::new(), round, refusals: 0 });
        held.reason = reason;
        held.round = round;
        held.refusals += u32::from(is_refused);
        held.refusals
    }

    /// Forgets the partition's failures, after one of its records was stored or set aside as unstorable.
    pub fn unblock(&self, name: &PartitionName) {
        self.state.lock().blocked.remove(name);
    }

    /// Whether storing the partition's spooled records has failed, and its next retry is not due yet.
    pub fn is_blocked(&self, name: &PartitionName) -> bool {
        let state = self.state.lock();
        state.blocked.get(name).is_some_and(|held| held.round == state.round)
    }

    /// Whether PostgreSQL has rejected the partition's first record because of its content.
    pub fn is_refused(&self, name: &PartitionName) -> bool {
        self.state.lock().blocked.get(name).is_some_and(|held| held.refusals > 0)
    }

    /// Returns how many partitions have spooled records that cannot be stored, and the error of one of them.
    pub fn blocked(&self) -> (u64, Option<String>) {
        let state = self.state.lock();
        let reason = state.blocked.iter().next();
        let reason = reason.map(|(name, held)| format!("{}/{}: {}", name.queue.name, name.partition, held.reason));
        (state.blocked.len() as u64, reason)
    }
}
