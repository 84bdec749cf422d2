//! The export record types for data that belongs to a tenant as a whole. They include pushes and timer changes that
//! were made from SQL and are not processed yet.

use super::{ENCRYPTED, KIND, Kind, OF_PARTITION, OF_QUEUE, Parent, TEXT_VALUE, TIME, WRITTEN_ID};

pub(super) static QUEUE_SUBSCRIPTION: Kind = Kind {
    name: "queueSubscription",
    table: "queue_subscriptions",
    fields: &[
        ("queue", "t.queue_name", "text"),
        ("group", "t.group_name", "text"),
        ("mode", "t.mode", "text"),
        ("subscribedAt", "t.subscribed_at", TIME),
        ("conflation", "t.conflation", "bool"),
        ("seenAt", "t.seen_at", TIME),
    ],
    keys: 2,
    spread: 2,
    unique: "tenant, queue_name, group_name",
    ..KIND
};

pub(super) static LABEL_SUBSCRIPTION: Kind = Kind {
    name: "labelSubscription",
    table: "label_subscriptions",
    fields: &[
        ("namespace", "t.namespace", "text"),
        ("task", "t.task", "text"),
        ("group", "t.group_name", "text"),
        ("mode", "t.mode", "text"),
        ("subscribedAt", "t.subscribed_at", TIME),
        ("conflation", "t.conflation", "bool"),
        ("seenAt", "t.seen_at", TIME),
    ],
    keys: 3,
    spread: 3,
    unique: "tenant, namespace, task, group_name",
    ..KIND
};

pub static KEY: Kind = Kind {
    name: "key",
    table: "kv",
    fields: &[
        ("namespace", "t.ns", "text"),
        ("key", "t.key", "text"),
        ("version", "t.version", "bigint"),
        ("expiresAt", "t.expires_at", TIME),
        ("expirySetAt", "t.expiry_set_at", TIME),
        ("updatedAt", "t.updated_at", TIME),
    ],
    keys: 2,
    spread: 2,
    payload: Some(("convert_to(t.value, 'UTF8')", "false")),
    columns: &[TEXT_VALUE],
    ..KIND
};

/// The exported record of the highest version number in the key-value store. It has no table, and is imported with
/// `Writer::raise_key_versions`.
pub static KEY_VERSIONS: Kind = Kind {
    name: "keyVersions",
    fields: &[("last", "t.last_value", "bigint")],
    rows: Some("(SELECT last_value FROM queen.kv_versions WHERE $1::uuid IS NOT NULL AND $2::text IS NULL) t"),
    ..KIND
};

pub static STREAM_QUERY: Kind = Kind {
    name: "streamQuery",
    table: "stream_queries",
    fields: &[
        ("query", "t.name", "text"),
        ("id", "(t.id)", "uuid"),
        ("sourceQueue", "t.source_queue", "text"),
        ("sinkQueue", "t.sink_queue", "text"),
        ("group", "t.consumer_group", "text"),
        ("configHash", "t.config_hash", "text"),
        ("createdAt", "t.created_at", TIME),
    ],
    keys: 1,
    spread: 1,
    columns: &[("id", WRITTEN_ID)],
    unique: "tenant, name",
    cascade: ", removals AS (INSERT INTO queen.stream_removals (state_id) SELECT state_id FROM gone)",
    ..KIND
};

/// One key of a stream query's state.
///
/// Clients put the partition's id into their keys, and the partition gets another id in each copy. The record has a
/// placeholder instead, so it is the same in all copies. When it is written, `$3` maps partitions to their UUIDs. No stored
/// key contains the placeholder, because stored keys use U+0001 only in two escape sequences (`store/streams/mod.rs`).
pub static STREAM_STATE: Kind = Kind {
    name: "streamState",
    table: "stream_state",
    parent: Parent::Partition,
    fields: &[
        OF_QUEUE,
        OF_PARTITION,
        ("query", "s.name", "text"),
        ("key", r"replace(t.key, h.wire_id::text, E'{\x01partitionId}')", "text"),
        ("updatedAt", "t.updated_at", TIME),
        ("windowEnd", "t.window_end", "float8"),
        ("bytes", "t.bytes", "int"),
    ],
    keys: 4,
    spread: 4,
    payload: Some(("convert_to(t.value, 'UTF8')", "t.is_encrypted")),
    rows: Some(
        "LATERAL (SELECT name, state_id FROM queen.stream_queries WHERE tenant = $1 OFFSET 0) s, \
         LATERAL (SELECT partition_id, wire_id FROM queen.stream_shards WHERE queen.index_key(state_id) = s.state_id OFFSET 0) h, \
         LATERAL (SELECT name, queue_id FROM queen.log_partitions WHERE id = h.partition_id LIMIT 1) p, \
         LATERAL (SELECT name FROM queen.queues WHERE id = p.queue_id AND $2::text IS NULL OFFSET 0) q, \
         LATERAL (SELECT ctid, * FROM queen.stream_state WHERE partition_id = h.partition_id AND state_id = s.state_id OFFSET 0) t",
    ),
    lookups: ", LATERAL (SELECT state_id FROM queen.stream_queries WHERE tenant = $1 AND name = r.query OFFSET 0) x",
    columns: &[
        ("state_id", "r.state_id"),
        ("key", r"replace(r.key, E'{\x01partitionId}', $3::jsonb ->> r.partition_id::text)"),
        TEXT_VALUE,
        ENCRYPTED,
    ],
    unique: "partition_id, state_id, generation, key",
    ..KIND
};

pub static LIMITS: Kind = Kind {
    name: "limits",
    table: "tenant_limits",
    fields: &[
        ("of", "'tenant'::text", "text"),
        ("requestsPerSecond", "t.requests_per_second", "bigint"),
        ("messagesPerSecond", "t.messages_per_second", "bigint"),
        ("storedBytes", "t.stored_bytes", "bigint"),
        ("queues", "t.queues", "bigint"),
        ("parkedPops", "t.parked_pops", "bigint"),
    ],
    keys: 1,
    spread: 1,
    unique: "tenant",
    ..KIND
};

/// The tenant's quota of keys, timers and stream queries.
pub static QUOTA: Kind = Kind {
    name: "quota",
    table: "kv_quota",
    fields: &[
        ("of", "'tenant'::text", "text"),
        ("maxRows", "t.max_rows", "bigint"),
        ("maxBytes", "t.max_bytes", "bigint"),
        ("maxTimers", "t.max_timers", "bigint"),
        ("maxHorizonSeconds", "t.max_horizon_seconds", "bigint"),
        ("maxQueries", "t.max_queries", "bigint"),
    ],
    keys: 1,
    spread: 1,
    unique: "tenant",
    ..KIND
};

/// The exported record of a push or timer change that was made from SQL, and that no broker has processed yet.
///
/// The stored payload is never encrypted. The encryption flag says whether the queue requires encryption. A row is left
/// out if its queue was deleted after the row was committed, because brokers would drop it.
pub static STAGED: Kind = Kind {
    name: "staged",
    table: "import_staged",
    fields: &[
        ("queue", "t.queue", "text"),
        ("partition", "t.partition", "text"),
        ("transactionId", "t.transaction_id", "text"),
        ("headers", "t.headers", "text"),
        ("timerKey", "t.key", "text"),
        ("deliverAt", "t.deliver_at", TIME),
        ("delayedAt", "t.delayed_at", TIME),
        ("messageId", "t.message_id", "uuid"),
    ],
    payload: Some((
        "convert_to(coalesce(t.payload, 'null'), 'UTF8')",
        "coalesce((SELECT encryption_enabled FROM queen.queues WHERE tenant = $1 AND name = t.queue), false)",
    )),
    rows: Some(
        "(SELECT * FROM ( \
            SELECT tenant, id, writer, staged_at, queue, partition, transaction_id, headers, payload::text, \
              NULL::text AS key, NULL::timestamptz AS deliver_at, NULL::uuid AS message_id, NULL::timestamptz AS delayed_at \
              FROM queen.staged_messages \
            UNION ALL SELECT tenant, id, writer, staged_at, queue, partition, transaction_id, headers, payload, \
              key, deliver_at, message_id, CASE WHEN NOT is_absolute THEN staged_at END FROM queen.staged_timers) s \
          WHERE tenant = $1 AND ($2::text IS NULL OR queue = $2) \
            AND (SELECT s.staged_at < d.deleted_at AND pg_visible_in_snapshot(s.writer, d.snapshot) \
              FROM queen.deleted_queues d WHERE d.tenant = $1 AND d.name = s.queue) IS NOT TRUE \
          ORDER BY id OFFSET 0) t",
    ),
    // Rejects malformed rows. Brokers process all tenants' SQL pushes together, so one bad row would block them all.
    valid: "CASE WHEN r.\"timerKey\" IS NULL THEN r.partition IS NOT NULL ELSE octet_length(r.\"timerKey\") <= 512 \
         AND (r.\"deliverAt\" IS NULL OR r.partition IS NOT NULL AND r.\"messageId\" IS NOT NULL) END",
    write: Some(
        "INSERT INTO queen.import_staged (owner, queue, partition, transaction_id, headers, key, deliver_at, message_id, delayed_at, payload) \
         SELECT $1, queue, partition, \"transactionId\", headers, \"timerKey\", \"deliverAt\", \"messageId\", \
           CASE WHEN \"delayedAt\" IS NOT NULL THEN least(\"delayedAt\", coalesce(\"deliverAt\", now())) END, \
           CASE WHEN partition IS NOT NULL THEN convert_from(payload, 'UTF8') END FROM placed",
    ),
    ..KIND
};
