//! The broker's gauges, which are sampled when Prometheus scrapes the metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use metrics::gauge;

use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::concurrency::memory::{InFlight, Memory};
use crate::broker::messages::hash_cache::DedupBudget;
use crate::broker::pop::PopPath;
use crate::broker::push::meter::PUSHED;
use crate::broker::ready::ReadyIndex;
use crate::broker::spool::{Spool, SpoolStats};
use crate::broker::transaction::lane::Lanes;
use crate::metrics as names;
use crate::store::Store;

/// A snapshot of the broker's memory use, queue lengths and connection pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// The number of messages received in push requests since the process started.
    pub pushed: u64,
    /// The bytes currently reserved from the request memory budget.
    pub request_bytes: usize,
    /// The size of the request memory budget in bytes.
    pub request_bytes_max: usize,
    /// The memory that pushes have reserved, and the most that they may reserve.
    pub push_memory: InFlight,
    /// The part of the request memory budget that acks have reserved.
    pub ack_memory: InFlight,
    /// The size of the deduplication hash caches in bytes.
    pub dedup_bytes: usize,
    /// The number of transaction requests that are waiting for a worker.
    pub transactions_waiting: usize,
    /// The number of long polls that are waiting for messages.
    pub pops_parked: usize,
    pub segment_cache_bytes: usize,
    /// The number of pops that are queued to lease or read messages.
    pub pops_waiting: usize,
    /// The number of `autoAck` pops that are leasing, reading or acknowledging messages.
    pub pops_claiming: usize,
    /// The number of consumer groups for which the broker tunes pop sizes automatically (the autopilot).
    pub autopilot_lanes: usize,
    /// The number of consumer groups whose pops select queues by their `namespace` or `task` option.
    pub discovery_feeds: usize,
    /// The number of entries in the in-memory index of partitions that may have messages for a consumer group.
    pub ready_entries: usize,
    pub ready_groups: usize,
    pub ready_deadlines: usize,
    pub spool: SpoolStats,
    /// Whether maintenance mode is on, in which pushes go to the spool instead of the database.
    pub is_maintenance: bool,
    /// Whether an operator has paused each of: the key-value store, setting timers, and firing timers.
    pub state_paused: [bool; 3],
    /// The number of open database connections.
    pub connections: u32,
    pub connections_idle: usize,
    pub connections_max: u32,
}

/// The components from which the gauges are sampled.
#[derive(Debug)]
pub(in crate::broker) struct GaugeSources {
    pub(in crate::broker) store: Store,
    pub(in crate::broker) ready: ReadyIndex,
    pub(in crate::broker) memory: Memory,
    pub(in crate::broker) dedup: Arc<DedupBudget>,
    pub(in crate::broker) lanes: Lanes,
    pub(in crate::broker) pop: PopPath,
    pub(in crate::broker) spool: Spool,
    pub(in crate::broker) maintenance: Maintenance,
}

impl GaugeSources {
    pub(in crate::broker) fn sample(&self) -> Gauges {
        let (connections, connections_idle) = self.store.pool_size();
        let (ready_entries, ready_groups, ready_deadlines) = self.ready.size();
        let (parking, reads) = (&self.pop.parking, &self.pop.deliverer.reads);
        Gauges {
            pushed: PUSHED.load(Ordering::Relaxed),
            request_bytes: self.memory.used(),
            request_bytes_max: self.memory.bytes_max(),
            push_memory: self.memory.pushes(),
            ack_memory: self.memory.acks(),
            dedup_bytes: self.dedup.used(),
            transactions_waiting: self.lanes.waiting(),
            pops_parked: parking.parked(),
            segment_cache_bytes: reads.cached_bytes(),
            pops_waiting: self.pop.partitions.waiting() + self.pop.leaser.claim_fusion.waiting() + reads.waiting(),
            pops_claiming: parking.auto_acking(),
            autopilot_lanes: self.pop.autopilot.lanes(),
            discovery_feeds: self.pop.discovery.feeds(),
            ready_entries,
            ready_groups,
            ready_deadlines,
            spool: self.spool.stats(),
            is_maintenance: self.spool.maintenance(),
            state_paused: [Mode::Keys, Mode::TimersSet, Mode::TimersFire].map(|mode| self.maintenance.is_on(mode)),
            connections,
            connections_idle,
            connections_max: self.store.pool_max(),
        }
    }
}

impl Gauges {
    /// Returns the gauges of a broker that has not connected to its database yet. Such a broker already accepts pushes
    /// into the spool.
    pub fn before_boot(spool: &Spool, memory: &Memory, connections_max: u32) -> Gauges {
        Gauges {
            pushed: PUSHED.load(Ordering::Relaxed),
            request_bytes: memory.used(),
            request_bytes_max: memory.bytes_max(),
            push_memory: memory.pushes(),
            ack_memory: memory.acks(),
            spool: SpoolStats { db_healthy: false, ..spool.stats() },
            connections_max,
            ..Gauges::default()
        }
    }

    /// Publishes the values to the metrics recorder.
    pub fn publish(&self) {
        for (switch, is_paused) in names::STATE_SWITCHES.iter().zip(self.state_paused) {
            gauge!(names::STATE_PAUSED, "switch" => *switch).set(u8::from(is_paused));
        }
        let active = (self.connections as usize).saturating_sub(self.connections_idle);
        for (name, value) in [
            (names::REQUEST_MEMORY_BYTES, self.request_bytes),
            (names::REQUEST_MEMORY_BYTES_MAX, self.request_bytes_max),
            (names::PUSH_INFLIGHT_BYTES, self.push_memory.bytes),
            (names::PUSH_INFLIGHT_BYTES_MAX, self.push_memory.bytes_max),
            (names::ACK_INFLIGHT_BYTES, self.ack_memory.bytes),
            (names::ACK_INFLIGHT_BYTES_MAX, self.ack_memory.bytes_max),
            (names::DEDUP_MEMORY_BYTES, self.dedup_bytes),
            (names::TRANSACTIONS_WAITING, self.transactions_waiting),
            (names::PARKED_LONG_POLLS, self.pops_parked),
            (names::SEGMENT_CACHE_BYTES, self.segment_cache_bytes),
            (names::POP_WAITING, self.pops_waiting),
            (names::POP_CLAIMING, self.pops_claiming),
            (names::AUTOPILOT_LANES, self.autopilot_lanes),
            (names::DISCOVERY_FEEDS, self.discovery_feeds),
            (names::READY_ENTRIES, self.ready_entries),
            (names::READY_GROUPS, self.ready_groups),
            (names::READY_DEADLINES, self.ready_deadlines),
            (names::SPOOL_PENDING, self.spool.pending as usize),
            (names::SPOOL_PARTITIONS_HELD, self.spool.partitions_held as usize),
            (names::SPOOL_FAILED, self.spool.failed as usize),
            (names::SPOOL_DB_HEALTHY, usize::from(self.spool.db_healthy)),
            (names::MAINTENANCE, usize::from(self.is_maintenance)),
            (names::POOL_SIZE, self.connections as usize),
            (names::POOL_IDLE, self.connections_idle),
            (names::POOL_ACTIVE, active),
            (names::POOL_MAX, self.connections_max as usize),
        ] {
            gauge!(name).set(value as f64);
        }
    }
}
