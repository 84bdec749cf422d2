//! The exported record of a partition, and the rows that are deleted with it.

use super::{INITIAL_OFFSET, KIND, Kind, OF_QUEUE, Parent, TIME};

/// The exported record of a partition, with its offset range. `log.rs` has the SQL that imports it.
pub static PARTITION: Kind = Kind {
    name: "partition",
    table: "log_partitions",
    parent: Parent::Queue,
    fields: &[
        OF_QUEUE,
        ("partition", "t.name", "text"),
        ("createdAt", "coalesce(t.created_at, t.last_write_at)", TIME),
        ("lastWriteAt", "t.last_write_at", TIME),
        ("firstOffset", "t.log_start", "bigint"),
        ("firstHashOffset", "t.txns_start", "bigint"),
        ("lastOffset", "t.last_offset", "bigint"),
        INITIAL_OFFSET,
    ],
    keys: 2,
    spread: 2,
    valid: "r.\"lastOffset\" < 1e15 AND r.\"firstOffset\" BETWEEN 0 AND r.\"lastOffset\" + 1 AND r.\"firstHashOffset\" >= 0 \
        AND coalesce(r.\"initialOffset\", 0) BETWEEN 0 AND r.\"firstOffset\"",
    cascade: DELETE_PARTITIONS,
    ..KIND
};

/// CTEs that delete all rows that belong to the deleted partitions, whose ids are in the CTE `gone`.
pub(in crate::store::transfer) const DELETE_PARTITIONS: &str = ", no_segments AS (DELETE FROM queen.log_segments WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_hashes AS (DELETE FROM queen.log_txns WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_cursors AS (DELETE FROM queen.log_consumers WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_keys AS (DELETE FROM queen.send_keys WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_deliveries AS (DELETE FROM queen.deliveries WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_letters AS (DELETE FROM queen.dead_letters WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_replays AS (DELETE FROM queen.group_replays WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_state AS (DELETE FROM queen.stream_state WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_shards AS (DELETE FROM queen.stream_shards WHERE partition_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_checks AS (DELETE FROM queen.empty_partitions WHERE partition_id = ANY (ARRAY(SELECT id FROM gone)))";
