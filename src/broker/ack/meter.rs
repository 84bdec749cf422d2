//! The Prometheus metrics of the ack path. Their help texts are in `metrics.rs`.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use strum::IntoEnumIterator;

use super::coverage::Miss;
use crate::metrics as names;

/// The request and message counters. They are static because they also count requests that are rejected before they
/// reach the ack pipeline.
static REQUESTS: LazyLock<(Counter, Counter)> =
    LazyLock::new(|| (counter!(names::ACK_REQUESTS), counter!(names::ACK_MESSAGES)));

/// Counts an incoming ack request with this number of items.
pub fn count_request(items: usize) {
    let (requests, messages) = &*REQUESTS;
    requests.increment(1);
    messages.increment(items as u64);
}

/// Counts an ack request that was rejected because memory is exhausted or the database is not connected yet.
pub fn refused(items: usize) {
    count_request(items);
    counter!(names::ACK_ITEMS, "result" => "failure").increment(items as u64);
}

/// How an ack was processed. The variants are in the order of the metric label values in `metrics::ACK_PATHS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckPath {
    /// The cursor was advanced without being read, in a commit shared with other acks.
    Fused,
    /// The cursor was advanced without being read, in a commit of its own.
    Positional,
    /// The cursor was read first, and each acked message was looked up.
    Resolved,
}

/// The metric handles of the ack path, cached to avoid a registry lookup on every ack.
#[derive(Debug)]
pub struct AckMeter {
    /// Counts acks that matched the broker's in-memory record of the delivered batch.
    pub hits: Counter,
    misses: HashMap<Miss, Counter>,
    flushes: Counter,
    flushed_rows: Counter,
    flush_rows: Histogram,
    flush_seconds: Histogram,
    /// Counts cursor advances that PostgreSQL did not apply.
    pub refused: Counter,
    pub flush_failures: Counter,
    /// The number of acks that wait for a group commit.
    pub queue_depth: Gauge,
    pub actors: Gauge,
    pub registry_bytes: Gauge,
    /// Counts granted leases that could not be added to the lease registry.
    pub unregistered: Counter,
    /// Counts leases that were evicted from the lease registry because it was full.
    pub evicted: Counter,
    seconds_by_path: [Histogram; 3],
    /// Counts ack items that returned `success: true`.
    pub items_done: Counter,
    /// Counts ack items that returned an error.
    pub items_failed: Counter,
}

impl AckMeter {
    /// Registers the metrics, so that every series exists before the first ack.
    pub fn new() -> AckMeter {
        let miss = |reason: Miss| {
            let counter = counter!(names::ACK_MISSES, "reason" => reason.into_str());
            counter.absolute(0);
            (reason, counter)
        };
        AckMeter {
            hits: counter!(names::ACK_HITS),
            misses: Miss::iter().map(miss).collect(),
            flushes: counter!(names::BATCHES_FIRED, "op" => "ack"),
            flushed_rows: counter!(names::BATCH_ITEMS_FIRED, "op" => "ack"),
            flush_rows: histogram!(names::ACK_FLUSH_ROWS),
            flush_seconds: histogram!(names::ACK_FLUSH_SECONDS),
            refused: counter!(names::ACK_REFUSED),
            flush_failures: counter!(names::ACK_FLUSH_FAILURES),
            queue_depth: gauge!(names::ACK_QUEUE_DEPTH),
            actors: gauge!(names::ACK_ACTORS),
            registry_bytes: gauge!(names::ACK_REGISTRY_BYTES),
            unregistered: counter!(names::ACK_UNREGISTERED),
            evicted: counter!(names::ACK_EVICTED),
            seconds_by_path: std::array::from_fn(|nth| histogram!(names::ACK_SECONDS, "path" => names::ACK_PATHS[nth])),
            items_done: counter!(names::ACK_ITEMS, "result" => "success"),
            items_failed: counter!(names::ACK_ITEMS, "result" => "failure"),
        }
    }

    /// Counts an ack that had to read its cursor before updating it. `reason` becomes the metric's label.
    pub fn missed(&self, reason: Miss) {
        if let Some(counter) = self.misses.get(&reason) {
            counter.increment(1);
        }
    }

    /// Records the size and duration of one group commit of acks.
    pub fn flushed(&self, rows: usize, took: Duration) {
        self.flushes.increment(1);
        self.flushed_rows.increment(rows as u64);
        self.flush_rows.record(rows as f64);
        self.flush_seconds.record(took.as_secs_f64());
    }

    /// Records how long it took to apply one request's acks for one lease.
    pub fn record_duration(&self, path: AckPath, took: Duration) {
        self.seconds_by_path[path as usize].record(took.as_secs_f64());
    }
}

impl Default for AckMeter {
    fn default() -> AckMeter {
        AckMeter::new()
    }
}
