//! The record of a consumer group's position in one partition.

use super::{
    ERROR_OFFSET, HELD_JOB, KIND, Kind, LAST_ERROR, OF_PARTITION, OF_QUEUE, PAUSE_SET_AT, PAUSED_UNTIL, Parent, TIME,
};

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
    rows: Some(include_str!("sql/cursor_rows.sql")),
    lookups: ", LATERAL (SELECT id AS group_id FROM queen.consumer_groups WHERE queue_id = q.id AND name = r.\"group\" OFFSET 0) x",
    // Reject huge offsets and counters. Brokers increment them in statements that serve several tenants, so an
    // overflow would fail the statement for all of those tenants.
    valid: "r.committed BETWEEN -1 AND 1e15 AND coalesce(r.\"handedOut\" BETWEEN r.committed AND 1e15, true) \
         AND greatest(r.retries, r.attempts, 0) < 2e9 AND coalesce(octet_length(r.payload), 0) <= 4096 \
         AND greatest(abs(r.consumed), abs(r.\"attemptStart\"), abs(r.\"attemptEnd\"), abs(r.\"heldOffset\"), 0) < 1e15",
    write: Some(include_str!("sql/write_cursors.sql")),
    ..KIND
};
