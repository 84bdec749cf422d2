//! Describes each kind of exported record other than messages: its fields, and where they are stored. The SQL that
//! reads, compares, writes and deletes records is generated from these descriptions.
//!
//! **If you add a column or table for tenant data, add it here.** Otherwise exports and tenant moves will lose the
//! data.
//!
//! In all SQL here, `t` is the kind's own table, `r` is a record that is being written, `q` is the queue, and `p` is
//! the partition.

mod cursors;
mod deliveries;
mod of_tenants;
mod partitions;

pub use cursors::CURSOR;
pub use deliveries::DELIVERY;
pub use of_tenants::{KEY, KEY_VERSIONS, LIMITS, QUOTA, STAGED, STREAM_QUERY, STREAM_STATE};
use of_tenants::{LABEL_SUBSCRIPTION, QUEUE_SUBSCRIPTION};
pub(super) use partitions::DELETE_PARTITIONS;
pub use partitions::PARTITION;

/// A field of an exported record: (JSON name, SQL expression, SQL type). If the expression is a plain `t.column`, an
/// import writes the field to that column. Write `(t.column)` to prevent that.
pub(super) type Field = (&'static str, &'static str, &'static str);

/// What an exported record belongs to, which determines how its table is joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parent {
    /// The table has a column `tenant`. If it also has a column with a queue name, this holds that column's name.
    Tenant(Option<&'static str>),
    /// The table has a column `queue_id`.
    Queue,
    /// The table has a column `partition_id`.
    Partition,
}

/// Describes one type of record in exports and tenant moves, such as queues or cursors, and how it is stored.
#[derive(Debug)]
pub struct Kind {
    /// The value of the field `type` in records of this kind.
    pub name: &'static str,
    pub(super) table: &'static str,
    pub(super) parent: Parent,
    pub(super) fields: &'static [Field],
    /// How many leading `fields` form the record's key. With 0, a tenant move does not compare these records.
    pub(super) keys: usize,
    /// A tenant move divides the records into buckets and compares their checksums. A record's bucket is chosen by
    /// hashing this many of its leading `fields`.
    pub(super) spread: usize,
    /// The number of parallel statements with which a tenant move computes the checksums of these records.
    pub digest_parts: u32,
    /// SQL expressions for the payload as `bytea`, and for whether it is encrypted.
    pub(super) payload: Option<(&'static str, &'static str)>,
    /// A custom `FROM` item for reading the records. By default it is derived from `table` and `parent`.
    pub(super) rows: Option<&'static str>,
    /// `lookups` holds extra `FROM` items for the statement that imports records. `columns` lists extra columns for
    /// that statement to write, as (name, SQL value).
    pub(super) lookups: &'static str,
    pub(super) columns: &'static [(&'static str, &'static str)],
    /// The columns of the table's unique index. Empty if a trigger rejects duplicates instead.
    pub(super) unique: &'static str,
    /// A SQL condition that a record must satisfy to be written.
    pub(super) valid: &'static str,
    /// Custom SQL that imports the records, instead of the generated upsert. It reads them from the CTE `placed`, which
    /// adds `queue_id` and `partition_id` to their fields.
    pub(super) write: Option<&'static str>,
    /// Extra CTEs that delete dependent rows when records are deleted. The deleted rows are in the CTE `gone`.
    pub(super) cascade: &'static str,
}

const KIND: Kind = Kind {
    name: "",
    table: "",
    parent: Parent::Tenant(None),
    fields: &[],
    keys: 0,
    spread: 0,
    digest_parts: 1,
    payload: None,
    rows: None,
    lookups: "",
    columns: &[],
    unique: "",
    valid: "true",
    write: None,
    cascade: "",
};

pub(super) const TIME: &str = "timestamptz";
const OF_QUEUE: Field = ("queue", "q.name", "text");
const OF_PARTITION: Field = ("partition", "p.name", "text");
const PAYLOAD: (&str, &str) = ("payload", "r.payload");
const ENCRYPTED: (&str, &str) = ("is_encrypted", "r.encrypted");
/// The last error of a cursor or delivery travels as the record's payload, so that it is encrypted and decrypted like one.
const LAST_ERROR: (&str, &str) = ("queen.error_body(t.last_error)", "coalesce(get_byte(t.last_error, 8) = 1, false)");
pub(super) const ERROR_OFFSET: Field = ("errorOffset", "queen.error_offset(t.last_error)", "bigint");
/// A pause that only a resume ends travels as a time in the year 9999, because imports refuse `infinity`.
pub(super) const PAUSED_UNTIL: Field =
    ("pausedUntil", "CASE WHEN t.paused_until = 'infinity' THEN '9999-12-31Z' ELSE t.paused_until END", TIME);
pub(super) const PAUSE_SET_AT: Field =
    ("pauseSetAt", "CASE WHEN t.pause_set_at <= nullif(t.paused_until, 'infinity') THEN t.pause_set_at END", TIME);
/// These are null without a limit.
pub(super) const PARTITION_LIMITS: [Field; 2] = [
    ("maxConcurrencyPerPartition", "nullif(t.max_concurrency_per_partition, 0)", "int"),
    ("maxRatePerPartition", "nullif(t.max_rate_per_partition, 0)", "float8"),
];
/// The offset at which a partition started, or at which a queue's new partitions start. It is null instead of 0.
pub(super) const INITIAL_OFFSET: Field = ("initialOffset", "nullif(t.initial_offset, 0)", "bigint");
/// This is null unless a user has set the queue's lease time.
pub(super) const DECLARED_LEASE: Field =
    ("leaseTimeDeclared", "nullif(t.declared_lease_time = t.lease_time, false)", "bool");
/// This is null unless a user has set the queue's retry limit to its default. Any other value counts as set anyway.
pub(super) const DECLARED_RETRIES: Field =
    ("retryLimitDeclared", "nullif(t.declared_retry_limit = 3 AND t.retry_limit = 3, false)", "bool");
/// This is null unless the option is on.
pub(super) const KEEP_LAST: Field = ("keepLastMessage", "nullif(t.keep_last_message, false)", "bool");
/// These are null unless the cursor has a held job.
pub(super) const HELD_JOB: [Field; 2] =
    [("heldOffset", "t.held_offset", "bigint"), ("pausedByCrashes", "nullif(t.has_crash_pause, false)", "bool")];
/// These fields of a replay never change, and are null if release 0.6.0 or older has stored it.
pub(super) const LINEAGE: [Field; 3] = [
    ("failedGroup", "t.failed_group", "text"),
    ("firstOffset", "t.first_offset", "bigint"),
    ("superseded", "t.is_superseded", "bool"),
];
const TEXT_VALUE: (&str, &str) = ("value", "convert_from(r.payload, 'UTF8')");

/// SQL for the id under which an imported record is stored. A file import stores temporary ids until it completes
/// (`publish.rs`). The file's own ids could collide with the original rows, or with a concurrent import of the same
/// file, because ids must be unique across tenants.
const WRITTEN_ID: &str =
    "CASE WHEN (SELECT 1 FROM queen.imports WHERE id = $1) IS NULL THEN r.id ELSE queen.shifted_id(r.id, $1, 1) END";

pub static QUEUE: Kind = Kind {
    name: "queue",
    table: "queues",
    parent: Parent::Tenant(Some("name")),
    fields: &[
        ("queue", "t.name", "text"),
        ("createdAt", "t.created_at", TIME),
        ("pausedAt", "t.paused_at", TIME),
        ("historySeconds", "t.history_seconds", "int"),
        ("namespace", "t.namespace", "text"),
        ("task", "t.task", "text"),
        ("leaseTime", "t.lease_time", "int"),
        ("retryLimit", "t.retry_limit", "int"),
        ("retryDelay", "t.retry_delay", "int"),
        ("retryBackoff", "t.retry_backoff", "float8"),
        ("retryDelayMax", "t.retry_delay_max", "int"),
        ("maxDeliveries", "t.max_deliveries", "int"),
        ("deadLetterQueue", "t.dead_letter_queue", "bool"),
        ("dlqAfterMaxRetries", "t.dlq_after_max_retries", "bool"),
        ("delayedProcessing", "t.delayed_processing", "int"),
        ("windowBuffer", "t.window_buffer", "int"),
        ("minPopWaitTime", "t.min_pop_wait_time", "int"),
        ("retentionEnabled", "t.retention_enabled", "bool"),
        ("retentionSeconds", "t.retention_seconds", "int"),
        ("completedRetentionSeconds", "t.completed_retention_seconds", "int"),
        ("maxWaitTimeSeconds", "t.max_wait_time_seconds", "int"),
        ("encryptionEnabled", "t.encryption_enabled", "bool"),
        ("dedupWindowSeconds", "t.dedup_window_seconds", "int"),
        ("retentionSinkHold", "t.retention_sink_hold", "text"),
        ("retentionSinkHoldMaxSeconds", "t.retention_sink_hold_max_seconds", "int"),
        ("priority", "t.priority", "int"),
        ("ttl", "t.ttl", "int"),
        ("maxSize", "t.max_size", "int"),
        ("ordered", "(t.ordered)", "bool"),
        ("wasUnordered", "(t.was_unordered)", "bool"),
        ("maxConcurrency", "(t.max_concurrency)", "int"),
        ("maxMessagesPerSecond", "(t.max_messages_per_second)", "int"),
        ("pausedGroups", "(t.paused_groups)", "text[]"),
        ("profile", "t.profile", "jsonb"),
        ("deadLetterRetentionSeconds", "(t.dead_letter_retention_seconds)", "int"),
        ("groupExpirySeconds", "(t.group_expiry_seconds)", "int"),
        ("maxStoredBytes", "(t.max_stored_bytes)", "bigint"),
        PARTITION_LIMITS[0],
        PARTITION_LIMITS[1],
        INITIAL_OFFSET,
        DECLARED_LEASE,
        DECLARED_RETRIES,
        KEEP_LAST,
    ],
    // Files from earlier releases lack these fields.
    columns: &[
        ("ordered", "r.ordered IS NOT FALSE"),
        ("was_unordered", "r.\"wasUnordered\" IS TRUE OR r.ordered IS FALSE"),
        ("max_concurrency", "coalesce(r.\"maxConcurrency\", 0)"),
        ("max_messages_per_second", "coalesce(r.\"maxMessagesPerSecond\", 0)"),
        ("dead_letter_retention_seconds", "coalesce(r.\"deadLetterRetentionSeconds\", 0)"),
        ("group_expiry_seconds", "coalesce(r.\"groupExpirySeconds\", 0)"),
        ("keep_last_message", "r.\"keepLastMessage\" IS TRUE"),
        ("max_stored_bytes", "coalesce(r.\"maxStoredBytes\", 0)"),
        ("max_concurrency_per_partition", "coalesce(r.\"maxConcurrencyPerPartition\", 0)"),
        ("max_rate_per_partition", "coalesce(r.\"maxRatePerPartition\", 0)"),
        ("initial_offset", "coalesce(r.\"initialOffset\", 0)"),
        ("declared_lease_time", "CASE WHEN r.\"leaseTimeDeclared\" THEN r.\"leaseTime\" END"),
        ("declared_retry_limit", "CASE WHEN r.\"retryLimitDeclared\" THEN r.\"retryLimit\" END"),
        ("paused_groups", "ARRAY (SELECT name FROM unnest(r.\"pausedGroups\") AS name WHERE name IS NOT NULL)"),
    ],
    keys: 1,
    spread: 1,
    unique: "tenant, name",
    valid: "coalesce(r.\"initialOffset\", 0) BETWEEN 0 AND 1e15",
    cascade: DELETE_QUEUES,
    ..KIND
};

/// CTEs that delete the rows which refer to the queues in `gone`. The brokers remove the partitions in the background.
pub(super) const DELETE_QUEUES: &str = ", no_groups AS (DELETE FROM queen.consumer_groups WHERE queue_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_stats AS (DELETE FROM queen.stats WHERE queue_id = ANY (ARRAY(SELECT id FROM gone))), \
     no_checks AS (DELETE FROM queen.retention_queues WHERE queue_id = ANY (ARRAY(SELECT id FROM gone))), \
     removals AS (INSERT INTO queen.removals (queue_id) SELECT id FROM gone)";

/// These are null unless the group has a filter, or its next pop decides about one.
pub(super) const FILTER: [Field; 2] =
    [("filter", "t.filter", "text"), ("filterOpen", "nullif(t.filter_open, false)", "bool")];

pub(super) static GROUP: Kind = Kind {
    name: "group",
    table: "consumer_groups",
    parent: Parent::Queue,
    fields: &[
        OF_QUEUE,
        ("group", "t.name", "text"),
        ("mode", "t.mode", "text"),
        ("subscribedAt", "t.subscribed_at", TIME),
        ("registeredAt", "t.registered_at", TIME),
        ("createdAt", "t.created_at", TIME),
        ("conflation", "t.conflation", "bool"),
        ("conflationOpen", "t.conflation_open", "bool"),
        FILTER[0],
        FILTER[1],
    ],
    keys: 2,
    spread: 2,
    columns: &[("snapshot", "NULL"), ("filter_open", "r.\"filterOpen\" IS TRUE")],
    unique: "queue_id, name",
    cascade: ", removals AS (INSERT INTO queen.removals (queue_id, group_id) SELECT queue_id, id FROM gone)",
    ..KIND
};

pub(super) const HIDDEN_FROM: Field = ("hiddenFrom", "t.hidden_from", "text[]");

pub(super) static GROUP_REPLAY: Kind = Kind {
    name: "groupReplay",
    table: "group_replays",
    parent: Parent::Partition,
    fields: &[
        OF_QUEUE,
        OF_PARTITION,
        ("offset", "t.log_offset", "bigint"),
        ("group", "t.group_name", "text"),
        LINEAGE[0],
        LINEAGE[1],
        LINEAGE[2],
        HIDDEN_FROM,
    ],
    keys: 3,
    spread: 3,
    unique: "partition_id, log_offset",
    ..KIND
};

pub static DEAD_LETTER: Kind = Kind {
    name: "deadLetter",
    table: "dead_letters",
    parent: Parent::Partition,
    fields: &[
        ("id", "(t.id)", "uuid"),
        OF_QUEUE,
        OF_PARTITION,
        ("offset", "t.log_offset", "bigint"),
        ("group", "t.group_name", "text"),
        ("messageId", "t.message_id", "uuid"),
        ("transactionId", "t.transaction_id", "text"),
        ("createdAt", "t.message_created_at", TIME),
        ("failedAt", "t.failed_at", TIME),
        ("reason", "t.reason", "text"),
        ("retries", "t.retry_count", "int"),
        ("headers", "t.headers", "text"),
    ],
    keys: 1,
    spread: 1,
    payload: Some(("t.payload", "coalesce(t.is_encrypted, true)")),
    rows: Some(
        "LATERAL (SELECT ctid, * FROM queen.dead_letters WHERE queue_id = q.id OFFSET 0) t, \
         LATERAL (SELECT name FROM queen.log_partitions WHERE id = t.partition_id LIMIT 1) p",
    ),
    columns: &[
        ("id", WRITTEN_ID),
        ("tenant", "$1"),
        ("queue_id", "r.queue_id"),
        ("queue_name", "r.queue"),
        ("partition_name", "r.partition"),
        PAYLOAD,
        ENCRYPTED,
    ],
    unique: "id",
    ..KIND
};

pub static TIMER: Kind = Kind {
    name: "timer",
    table: "timers",
    parent: Parent::Tenant(Some("queue")),
    fields: &[
        ("queue", "t.queue", "text"),
        ("key", "t.key", "text"),
        ("partition", "t.partition", "text"),
        ("deliverAt", "t.deliver_at", TIME),
        ("fireAt", "t.fire_at", TIME),
        ("firedAt", "t.fired_at", TIME),
        ("absolute", "(t.is_absolute)", "bool"),
        ("repeat", "t.repeat", "text"),
        ("createdAt", "t.created_at", TIME),
        ("updatedAt", "t.updated_at", TIME),
        ("messageId", "t.message_id", "uuid"),
        ("transactionId", "t.txn", "text"),
        ("deduplicates", "t.deduplicates", "bool"),
        ("producer", "t.producer_sub", "text"),
        ("attempts", "t.attempts", "int"),
        ("lastError", "t.last_error", "text"),
        ("headers", "t.headers", "text"),
        ("zstd", "t.is_zstd", "bool"),
        ("encryptedByClient", "t.came_encrypted", "bool"),
    ],
    keys: 2,
    spread: 2,
    payload: Some(("t.payload", "t.is_encrypted")),
    // Files from release 0.3 lack `absolute`, and a repair must not move a time that the producer chose.
    columns: &[PAYLOAD, ENCRYPTED, ("is_absolute", "r.absolute IS NOT FALSE")],
    valid: "r.attempts < 2e9",
    ..KIND
};

/// All record types, in import order: a record refers only to earlier types. Subscriptions must come after queues,
/// because creating a queue turns its existing subscriptions into consumer groups.
pub static KINDS: [&Kind; 18] = [
    &QUEUE,
    &LIMITS,
    &QUOTA,
    &PARTITION,
    &GROUP,
    &CURSOR,
    &DELIVERY,
    &deliveries::SEND_KEY,
    &GROUP_REPLAY,
    &DEAD_LETTER,
    &TIMER,
    &QUEUE_SUBSCRIPTION,
    &LABEL_SUBSCRIPTION,
    &KEY,
    &KEY_VERSIONS,
    &STREAM_QUERY,
    &STREAM_STATE,
    &STAGED,
];

impl PartialEq for Kind {
    fn eq(&self, other: &Kind) -> bool {
        self.name == other.name
    }
}

impl Kind {
    pub fn named(name: &str) -> Option<&'static Kind> {
        KINDS.into_iter().find(|kind| kind.name == name)
    }

    pub fn has_payload(&self) -> bool {
        self.payload.is_some()
    }

    /// Whether the payload is a last error, which most records lack.
    pub fn has_last_error(&self) -> bool {
        self.payload == Some(LAST_ERROR)
    }

    /// Whether a tenant move compares records of this type by checksum, to copy only those that differ.
    pub fn is_compared(&self) -> bool {
        self.keys > 0
    }

    /// Whether these are partition or cursor records. A tenant move compares those per partition, and can skip the
    /// partitions that have not changed.
    pub fn is_bucketed_by_partition(&self) -> bool {
        *self == PARTITION || *self == CURSOR
    }

    /// Whether records of this type are included when a single queue is exported.
    pub fn is_of_queue(&self) -> bool {
        *self == STAGED || self.parent != Parent::Tenant(None) && *self != STREAM_STATE
    }
}
