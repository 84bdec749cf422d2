//! The record of a consumer group's position in one partition.

use super::{
    ERROR_OFFSET, HELD_JOB, KIND, Kind, LAST_ERROR, OF_PARTITION, OF_QUEUE, PAUSE_SET_AT, PAUSED_UNTIL, Parent, TIME,
};
use crate::store::catalog::new_rows::insert_cursors;

/// The exported record of a cursor. Cursors of deleted groups are left out.
///
/// A group in subscription mode `new` may have no cursor in a partition yet. Its position then depends on a stored
/// PostgreSQL snapshot, which is meaningless in another database. If the position would differ without the snapshot,
/// the export adds a cursor for it.
pub static CURSOR: Kind = Kind {
    name: "cursor",
    table: "log_consumers",
    parent: Parent::Partition,
    fields: &[
        OF_QUEUE,
        OF_PARTITION,
        ("group", "t.name", "text"),
        ("committed", "t.committed", "bigint"),
        ("consumed", "t.consumed", "bigint"),
        ("retries", "t.retries", "int"),
        ("attempts", "t.attempts", "int"),
        ("attemptStart", "t.attempt_start", "bigint"),
        ("attemptEnd", "t.attempt_end", "bigint"),
        // The format has no place for the negative entries that `queen.later_failures` adds.
        (
            "expiredLeaseEnds",
            "CASE WHEN 0 > ANY (t.expired_ends) \
               THEN (SELECT array_agg(lease_end) FROM unnest(t.expired_ends) AS lease_end WHERE lease_end >= 0) ELSE t.expired_ends END",
            "bigint[]",
        ),
        ("notBefore", "t.not_before", TIME),
        ("delayedAt", "CASE WHEN t.lease_acquired_at <= t.not_before THEN t.lease_acquired_at END", TIME),
        ("handedOut", "t.handed_out", "bigint"),
        PAUSED_UNTIL,
        PAUSE_SET_AT,
        ERROR_OFFSET,
        HELD_JOB[0],
        HELD_JOB[1],
    ],
    payload: Some(LAST_ERROR),
    keys: 3,
    spread: 2,
    // Checksums of cursors are usually the slowest to compute, because each partition costs an index lookup.
    digest_parts: 2,
    rows: Some(
        "LATERAL (SELECT * FROM ( \
           SELECT ctid, q.group_names ->> group_id::text AS name, committed, coalesce(total_consumed, committed + 1) AS consumed, \
             batch_retry_count AS retries, attempts, attempt_start, attempt_end, expired_ends, not_before, handed_out, lease_acquired_at, paused_until, \
             pause_set_at, CASE WHEN queen.error_offset(last_error) > committed THEN last_error END AS last_error, \
             queen.held_job(c) AS held_offset, queen.has_crash_pause(c) \
           FROM queen.log_consumers c WHERE partition_id = p.id \
           UNION ALL SELECT NULL, name, exact, 0::bigint, 0, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL FROM ( \
             SELECT name, subscribed_at, queen.last_skipped(p.id, p.log_start, p.last_offset, subscribed_at, snapshot, snapshot_origin) AS exact \
             FROM queen.consumer_groups g \
             WHERE q.has_snapshots AND g.queue_id + 0 = q.id AND g.mode IS NOT NULL AND g.mode = 'new' AND g.snapshot IS NOT NULL \
               AND p.last_write_at >= g.subscribed_at - interval '1 minute' \
               AND (coalesce(p.created_at, p.last_write_at) < g.subscribed_at OR (SELECT pg_visible_in_snapshot(s.writer, g.snapshot) \
                 FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start ORDER BY s.base_offset LIMIT 1)) \
               AND (SELECT 1 FROM queen.log_consumers WHERE partition_id = p.id AND group_id = g.id LIMIT 1) IS NULL OFFSET 0) g \
           WHERE q.has_snapshots AND exact <> queen.last_skipped(p.id, p.log_start, p.last_offset, subscribed_at, NULL, NULL) \
           OFFSET 0) c WHERE name IS NOT NULL OFFSET 0) t",
    ),
    lookups: ", LATERAL (SELECT id AS group_id FROM queen.consumer_groups WHERE queue_id = q.id AND name = r.\"group\" OFFSET 0) x",
    // Reject huge offsets and counters. Brokers increment them in statements that serve several tenants, so an
    // overflow would fail the statement for all of those tenants.
    valid: "r.committed BETWEEN -1 AND 1e15 AND coalesce(r.\"handedOut\" BETWEEN r.committed AND 1e15, true) \
         AND greatest(r.retries, r.attempts, 0) < 2e9 AND coalesce(octet_length(r.payload), 0) <= 4096 \
         AND greatest(abs(r.consumed), abs(r.\"attemptStart\"), abs(r.\"attemptEnd\"), abs(r.\"heldOffset\"), 0) < 1e15",
    write: Some(concat!(
        ", cursors AS MATERIALIZED (SELECT r.*, r.partition_id AS id, CASE WHEN \"handedOut\" IS NOT NULL THEN timestamptz '-infinity' END AS next_due, \
           CASE WHEN \"delayedAt\" <= \"notBefore\" THEN \"delayedAt\" END AS delayed_at, \
           CASE WHEN \"pausedUntil\" >= '9999-01-01Z' THEN 'infinity' ELSE \"pausedUntil\" END AS paused_until, \
           CASE WHEN \"pausedByCrashes\" THEN '-infinity' WHEN \"pauseSetAt\" <= \"pausedUntil\" THEN \"pauseSetAt\" END AS pause_set_at, \
           queen.pack_error(\"errorOffset\", encrypted, payload) AS last_error, \
           (SELECT ctid FROM queen.log_consumers WHERE partition_id = r.partition_id AND group_id = r.group_id LIMIT 1) AS place \
           FROM placed r), \
         changed AS (UPDATE queen.log_consumers c SET committed = r.committed, total_consumed = nullif(r.consumed, r.committed + 1), \
           batch_retry_count = r.retries, attempts = r.attempts, attempt_start = r.\"attemptStart\", attempt_end = r.\"attemptEnd\", \
           handed_out = r.\"handedOut\", next_due = r.next_due, lease_acquired_at = r.delayed_at, last_error = r.last_error, \
           paused_until = r.paused_until, pause_set_at = r.pause_set_at, held_offset = r.\"heldOffset\", \
           expired_ends = r.\"expiredLeaseEnds\", not_before = r.\"notBefore\" FROM cursors r WHERE c.ctid = r.place), \
         fresh AS MATERIALIZED (SELECT * FROM cursors WHERE place IS NULL), \
         inserted AS (",
        insert_cursors!(
            "fresh",
            "handed_out, next_due, committed, total_consumed, batch_retry_count, attempts, attempt_start, attempt_end, expired_ends, not_before, \
             lease_acquired_at, last_error, paused_until, pause_set_at, held_offset",
            "\"handedOut\", next_due, committed, nullif(consumed, committed + 1), retries, attempts, \"attemptStart\", \"attemptEnd\", \
             \"expiredLeaseEnds\", \"notBefore\", delayed_at, last_error, paused_until, pause_set_at, \"heldOffset\""
        ),
        ") SELECT FROM cursors"
    )),
    ..KIND
};
