//! Guarded appends: segments stored in one statement, without `BEGIN` and without reading their partitions first.
//!
//! The broker states what it believes about each partition. The statement updates only the partitions for which that is still true,
//! and stores only their segments. A partition that it does not update is left untouched, for the general statements in `segments.rs`.
//!
//! The same statement can lease the new messages to a consumer group, under the conditions of a guarded claim (`leasing.rs`).

use chrono::{DateTime, Utc};
use sqlx::Arguments;
use sqlx::postgres::PgArguments;

use crate::ids::{GroupId, LeaseId, Offset, PartitionId};
use crate::store::Store;
use crate::store::database::pool::Purpose;
use crate::store::error::{StoreResult, Timed};
use crate::store::leasing::{group_allows_lease, is_free_cursor, take_lease};
use crate::store::messages::partitions::{LockedPartition, made_at};
use crate::store::messages::segments::{NewSegment, pack_hashes};
use crate::store::places::{HotRow, Place, cursor_place, partition_place};

/// An upper estimate of what one segment adds to the parameters of the statement, apart from its messages and hashes.
const ROW_BYTES: usize = 512;

/// One segment, with the state that its partition and queue must still have.
#[derive(Debug)]
pub struct GuardedSegment<'a> {
    /// The partition as the broker's last write left it.
    pub expected: &'a LockedPartition,
    /// The segment that follows.
    pub segment: &'a NewSegment,
}

/// A lease on the first messages of a new segment. It is taken only if the group has completed all earlier messages.
#[derive(Clone, Copy, Debug)]
pub struct NewLease {
    /// The partition of the segment.
    pub partition: PartitionId,
    /// The consumer group.
    pub group: GroupId,
    /// The id of the lease.
    pub worker: LeaseId,
    /// The last offset that it covers.
    pub last: Offset,
    /// Its length.
    pub seconds: i64,
}

impl NewLease {
    /// The cursor and the id, by which the lease can be given back.
    pub fn holder(&self) -> (PartitionId, GroupId, LeaseId) {
        (self.partition, self.group, self.worker)
    }
}

/// The result of a guarded append.
#[derive(Debug, Default)]
pub struct GuardedCommit {
    /// The partitions whose segments were stored, sorted.
    pub stored: Vec<PartitionId>,
    /// The database's clock, if any were. The commit time of a segment is the later of this and its partition's previous write.
    pub clock: Option<DateTime<Utc>>,
    /// The partitions that were leased, sorted, with the delivery attempt.
    pub leased: Vec<(PartitionId, i32)>,
}

// The guards, in the order of the WHERE clause:
// - No other writer has appended. The time of the last write also tells a database that has the same offsets after a failover.
// - Retention has not emptied the partition, which would then have to be registered for retention again.
// - The clock was not set back, which would bring older messages into the deduplication window.
// - Every queue still exists and is not fenced, with the options that the broker has assumed.
macro_rules! append {
    (arrays $arrays:literal, named $names:literal, returned $returned:literal) => {
        concat!(
            "WITH guarded AS ( \
               UPDATE queen.log_partitions p SET last_offset = n.base + n.count - 1, last_id = n.last_id, \
                 last_write_at = greatest(statement_timestamp(), p.last_write_at), created_at = ", made_at!(), " \
               FROM (SELECT u.*, ", partition_place!(), " AS place \
                 FROM (SELECT unnest($1::bigint[]), unnest($2::text[])::tid, unnest($3::bigint[]), unnest($4::int[]), \
                   unnest($5::timestamptz[]), unnest($6::uuid[]), unnest($7::int[]), unnest($8::bytea[]), unnest($9::bytea[]), \
                   unnest($10::timestamptz[]), unnest($11::timestamptz[])", $arrays, ") \
                 AS u (partition_id, partition_place, base, count, written_at, last_id, bytes, frames, hashes, dated_from, dated_until", $names, ") \
                 OFFSET 0) n \
               WHERE p.ctid = n.place AND p.last_offset = n.base - 1 AND p.last_write_at = n.written_at \
                 AND p.last_offset >= greatest(p.log_start, p.txns_start) \
                 AND statement_timestamp() >= $12 \
                 AND cardinality($13::int[]) = cardinality(ARRAY (SELECT 1 FROM queen.queues WHERE id = ANY ($13) AND NOT fenced \
                   AND dedup_window_seconds = ($14::int[])[array_position($13, id)] \
                   AND encryption_enabled = ($15::boolean[])[array_position($13, id)])) \
               RETURNING p.id, p.ctid AS place, p.last_write_at AS at, n.base, n.count, n.bytes, n.frames, n.hashes, \
                 coalesce(p.last_write_at BETWEEN n.dated_from AND n.dated_until, false) AS dated", $returned, "), \
             segments AS (INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames) \
               SELECT id, base, at, count, bytes, frames FROM guarded), \
             txns AS (INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated) \
               SELECT id, base, at, hashes, dated FROM guarded)"
        )
    };
}

const APPEND: &str = concat!(
    append!(arrays "", named "", returned ""),
    " SELECT id, place::text, statement_timestamp(), NULL::int FROM guarded"
);

// The result reads all of `guarded` first, so every partition is locked before any cursor, and before the lock timeout is set.
const APPEND_AND_LEASE: &str = concat!(
    append!(
        arrays ", unnest($16::int[]), unnest($17::text[])::tid, unnest($18::uuid[]), unnest($19::bigint[]), unnest($20::float8[])",
        named ", group_id, cursor_place, worker_id, batch_end, lease_seconds",
        returned ", n.partition_id, n.group_id, n.cursor_place, n.worker_id, n.batch_end, n.lease_seconds"
    ),
    ", handed_over AS (",
    take_lease!("u.batch_end"),
    "FROM (SELECT u.partition_id, u.base, u.worker_id, u.batch_end, u.lease_seconds, ",
    cursor_place!(),
    " AS cursor_row FROM guarded u WHERE",
    group_allows_lease!("$16"),
    "OFFSET 0) u WHERE",
    is_free_cursor!(),
    "AND c.committed = u.base - 1 \
       RETURNING u.partition_id, c.ctid AS place, c.attempts) \
     SELECT id, place::text, statement_timestamp(), NULL::int FROM guarded \
     UNION ALL SELECT partition_id, place::text, statement_timestamp(), attempts FROM handed_over"
);

impl Store {
    /// Durably stores each segment whose guards hold. The segments must be sorted by partition id, which is the lock order, with one
    /// segment per partition. Nothing is stored if the database has another `generation` or its clock is before `not_before`.
    /// The `leases` are sorted likewise.
    pub async fn append_guarded(
        &self,
        rows: &[GuardedSegment<'_>],
        leases: &[NewLease],
        generation: u64,
        not_before: DateTime<Utc>,
    ) -> StoreResult<GuardedCommit> {
        // Dashboards and alerts watch the wait for a connection and the commit under these names.
        let mut connection = self.pool.checkout_for(Purpose::Pushes).timed("begin of push").await?;
        if self.generation.now() != generation {
            return Ok(GuardedCommit::default());
        }
        let segments = || rows.iter().map(|row| row.segment);
        // If two partitions disagree about their queue, it is listed twice and the last guard fails.
        let queue =
            |row: &GuardedSegment<'_>| (row.expected.key.queue.0, row.expected.window_seconds, row.expected.encrypts);
        let mut queues: Vec<(i32, i32, bool)> = rows.iter().map(queue).collect();
        queues.sort_unstable();
        queues.dedup();
        // A buffer that grows would copy the messages several times.
        let mut arguments = PgArguments::default();
        arguments.reserve(0, segments().map(|s| s.frames.len() + 16 * s.hashes.len() + ROW_BYTES).sum());
        let sql = if leases.is_empty() { APPEND } else { APPEND_AND_LEASE };
        let mut query = sqlx::query_as_with(sql, arguments)
            .bind(segments().map(|s| s.partition.0).collect::<Vec<_>>())
            .bind(segments().map(|s| self.places.get(HotRow::Partition(s.partition))).collect::<Vec<_>>())
            .bind(segments().map(|s| s.base_offset.0).collect::<Vec<_>>())
            .bind(segments().map(|s| s.hashes.len() as i32).collect::<Vec<_>>())
            .bind(rows.iter().map(|row| row.expected.last_write_at).collect::<Vec<_>>())
            .bind(segments().map(|s| s.last_id).collect::<Vec<_>>())
            .bind(segments().map(|s| i32::try_from(s.body.len()).unwrap_or(i32::MAX)).collect::<Vec<_>>())
            .bind(segments().map(|s| s.frames.as_slice()).collect::<Vec<_>>())
            .bind(segments().map(|s| pack_hashes(&s.hashes)).collect::<Vec<_>>())
            .bind(segments().map(|s| s.made.span().map(|(from, _)| from)).collect::<Vec<_>>())
            .bind(segments().map(|s| s.made.span().map(|(_, until)| until)).collect::<Vec<_>>())
            .bind(not_before)
            .bind(queues.iter().map(|(id, ..)| *id).collect::<Vec<_>>())
            .bind(queues.iter().map(|(_, window, _)| *window).collect::<Vec<_>>())
            .bind(queues.iter().map(|(.., encrypts)| *encrypts).collect::<Vec<_>>());
        let lease_on = |partition| leases.get(leases.binary_search_by_key(&partition, |lease| lease.partition).ok()?);
        if !leases.is_empty() {
            let each = || segments().map(|segment| lease_on(segment.partition));
            let place = |lease: &NewLease| self.places.get(HotRow::Cursor(lease.partition, lease.group));
            query = query
                .bind(each().map(|lease| Some(lease?.group.0)).collect::<Vec<_>>())
                .bind(each().map(|lease| place(lease?)).collect::<Vec<_>>())
                .bind(each().map(|lease| Some(lease?.worker.0)).collect::<Vec<_>>())
                .bind(each().map(|lease| Some(lease?.last.0)).collect::<Vec<_>>())
                .bind(each().map(|lease| Some(lease?.seconds as f64)).collect::<Vec<_>>());
        }
        // A row with an attempt is a cursor, and one without is a partition.
        let written: Vec<(i64, Place, DateTime<Utc>, Option<i32>)> =
            match query.fetch_all(&mut connection).timed("commit of push").await {
                // Nothing is stored. Usually a cursor was locked just after its check, but the timeout also covers the inserts.
                Err(error) if error.is_lock_timeout() && !leases.is_empty() => Vec::new(),
                written => written?,
            };
        let mut commit = GuardedCommit::default();
        for (id, place, clock, attempt) in written {
            let partition = PartitionId(id);
            commit.clock = Some(clock);
            if let (Some(attempt), Some(lease)) = (attempt, lease_on(partition)) {
                self.places.set(HotRow::Cursor(partition, lease.group), place);
                commit.leased.push((partition, attempt));
            } else {
                self.places.set(HotRow::Partition(partition), place);
                commit.stored.push(partition);
            }
        }
        commit.stored.sort_unstable();
        commit.leased.sort_unstable();
        Ok(commit)
    }
}
