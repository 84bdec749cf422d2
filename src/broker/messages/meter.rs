//! Handles of the metrics of the log: flushes, deduplication, reads. Looked up once; help texts are in `metrics.rs`.

use std::sync::LazyLock;
use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};

use crate::metrics as names;

static METER: LazyLock<MessageMeter> = LazyLock::new(MessageMeter::new);

/// The handles of this process. The recorder must have been installed before the first call.
pub fn meter() -> &'static MessageMeter {
    &METER
}

/// See the fields; help texts are in `metrics.rs`.
pub struct MessageMeter {
    flushes: Counter,
    flushed_groups: Counter,
    flush_groups: Histogram,
    flush_messages: Histogram,
    flush_seconds: Histogram,
    /// Flushes that are tried again.
    pub flush_retries: Counter,
    /// Flushes that failed for good.
    pub flush_failures: Counter,
    /// Partitions in guarded appends.
    pub guarded_pushes: GuardMeter,
    /// Partitions in guarded claims.
    pub guarded_claims: GuardMeter,
    /// Leases that guarded appends tried to take for parked pops.
    pub hand_overs: GuardMeter,
    /// Segments stored.
    pub segments: Counter,
    /// Offsets that PostgreSQL is asked about.
    pub dedup_candidates: Counter,
    /// Partitions whose whole window is read.
    pub dedup_window_reads: Counter,
    /// Partitions whose window is read from an offset on.
    pub dedup_offset_reads: Counter,
    /// Partitions where memory named candidates.
    pub dedup_candidate_reads: Counter,
    /// The same, about when an id was made that is older than what is remembered of such.
    pub dedup_earlier_reads: Counter,
    /// Spans delivered without a read of the database.
    pub spans_read_from_memory: Counter,
    /// Spans read from PostgreSQL.
    pub spans_read_from_database: Counter,
}

/// Counts the guarded writes of one kind.
pub struct GuardMeter {
    applied: Counter,
    failed: Counter,
}

impl GuardMeter {
    fn new(op: &'static str) -> GuardMeter {
        let counter = |result| counter!(names::GUARDED_WRITES, "op" => op, "result" => result);
        GuardMeter { applied: counter("applied"), failed: counter("failed") }
    }

    /// A statement has updated `applied` of the `tried` rows.
    pub fn count(&self, applied: usize, tried: usize) {
        self.applied.increment(applied as u64);
        self.failed.increment(tried.saturating_sub(applied) as u64);
    }
}

impl MessageMeter {
    fn new() -> MessageMeter {
        let read = |kind| counter!(names::DEDUP_READS_TOTAL, "kind" => kind);
        let spans = |from| counter!(names::POP_SPANS_READ, "from" => from);
        MessageMeter {
            flushes: counter!(names::BATCHES_FIRED, "op" => "push"),
            flushed_groups: counter!(names::BATCH_ITEMS_FIRED, "op" => "push"),
            flush_groups: histogram!(names::PUSH_FLUSH_GROUPS),
            flush_messages: histogram!(names::PUSH_FLUSH_MESSAGES),
            flush_seconds: histogram!(names::PUSH_FLUSH_SECONDS),
            flush_retries: counter!(names::PUSH_FLUSH_RETRIES),
            flush_failures: counter!(names::PUSH_FLUSH_FAILURES),
            guarded_pushes: GuardMeter::new("push"),
            guarded_claims: GuardMeter::new("claim"),
            hand_overs: GuardMeter::new("hand_over"),
            segments: counter!(names::PUSH_SEGMENTS),
            dedup_candidates: counter!(names::DEDUP_CANDIDATES),
            dedup_window_reads: read("window"),
            dedup_offset_reads: read("from_offset"),
            dedup_candidate_reads: read("candidates"),
            dedup_earlier_reads: read("earlier"),
            spans_read_from_memory: spans("memory"),
            spans_read_from_database: spans("database"),
        }
    }

    /// A flush committed.
    pub fn flushed(&self, groups: usize, messages: usize, took: Duration) {
        self.flushes.increment(1);
        self.flushed_groups.increment(groups as u64);
        self.flush_groups.record(groups as f64);
        self.flush_messages.record(messages as f64);
        self.flush_seconds.record(took.as_secs_f64());
    }
}
