//! The possible values of each metric label. An empty list means that the values are only known at runtime.

/// The values of the `route` label. Empty here, because `http/request/meter.rs` creates a series for each HTTP route.
pub const ROUTES: &[&str] = &[];
/// The label value for anything that is not in the label's list.
pub const OTHER: &str = "other";
/// HTTP status classes. `hung_up` means that the client disconnected before it got a response.
pub const HTTP_STATUS: &[&str] = &["2xx", "3xx", "4xx", "5xx", "hung_up"];
/// The reasons why a whole request was rejected or failed.
pub const ERROR_KINDS: &[&str] = &[
    "bad_request",
    "unauthorized",
    "forbidden",
    "overloaded",
    "limited",
    "fenced",
    "no_database",
    "not_booted",
    "failed",
    "stopping",
];
/// The kinds of database errors, as classified in `store/error.rs`.
pub const STORE_ERROR_KINDS: &[&str] = &["unavailable", "closed", "outcome_unknown", "refused", "overtaken", "corrupt"];
/// What happened to a message. `failed` is a negative or rejected ack.
pub const MESSAGE_EVENTS: &[&str] = &["stored", "acked", "failed"];
/// The statuses that a producer can get for a pushed message.
pub const PUSH_STATUS: &[&str] = &["queued", "duplicate", "buffered", "failed"];
/// The events that are counted for messages in the disk spool.
pub const SPOOL_RESULTS: &[&str] = &["spooled", "stored", "duplicate", "quarantined"];
/// The results of storing a message that was pushed from SQL.
pub const STAGED_RESULTS: &[&str] = &["stored", "duplicate"];
/// The operations that use fusion (group commit).
pub const FUSION_OPS: &[&str] = &["push", "ack", "transaction"];
/// The operations that first try a single compare-and-set SQL statement. `claim` takes a lease, and `hand_over` is a
/// push that leases its messages directly to a waiting pop.
pub const GUARDED_OPS: &[&str] = &["push", "claim", "hand_over"];
/// Whether a compare-and-set SQL statement was applied, or its condition failed.
pub const GUARD_RESULTS: &[&str] = &["applied", "failed"];
/// The kinds of PostgreSQL queries that check for duplicate messages when the in-memory cache cannot decide.
pub const DEDUP_READS: &[&str] = &["window", "from_offset", "candidates", "earlier"];
/// Whether a pop names a queue, one partition, or a tag that groups queues (their `namespace` or `task` option).
pub const POP_SCOPES: &[&str] = &["queue", "partition", "labels"];
/// Whether a pop returned messages, returned none, or failed.
pub const POP_RESULTS: &[&str] = &["messages", "empty", "error"];
/// Whether a pop read its messages from the segment cache or from PostgreSQL.
pub const SPAN_SOURCES: &[&str] = &["memory", "database"];
/// The results of trying to lease one partition.
pub const CLAIM_OUTCOMES: &[&str] = &["claimed", "empty", "not_yet", "left_over", "gone", "unmet", "emptied"];
/// The scans that run although no notification is known to be lost: periodically, or at an operator's request.
pub const FALLBACK_SOURCES: &[&str] = &["routine_scan", "requested_scan"];
/// Whether the broker's automatic tuning raised or lowered the number of partitions that one pop reads.
pub const AUTOPILOT_DIRECTIONS: &[&str] = &["wider", "narrower"];
/// Whether a message is delivered to its consumer group for the first time, or redelivered.
pub const ATTEMPTS: &[&str] = &["first", "again", "postponed"];
/// The reasons why an ack could not use the lease registry. See `Miss` in `broker/ack/coverage.rs`.
pub const ACK_MISS_REASONS: &[&str] =
    &["off", "signal", "no_lease", "unknown", "other_worker", "expired", "partial", "busy"];
/// The code paths that can process an ack, as defined in `broker/ack/meter.rs`.
pub const ACK_PATHS: &[&str] = &["fused", "positional", "resolved"];
/// Whether an item of an ack request succeeded.
pub const ACK_RESULTS: &[&str] = &["success", "failure"];
/// The results of replaying a dead letter.
pub const DEAD_LETTER_MOVE_RESULTS: &[&str] = &["moved", "duplicate", "superseded", "gone", "failed"];
/// The outcomes of a transaction request: committed, rejected for the reason given in its response, or not executed.
pub const TRANSACTION_OUTCOMES: &[&str] = &[
    "committed",
    "bad_request",
    "kv_precondition",
    "duplicate",
    "ack_rejected",
    "db_error",
    "overloaded",
    "no_database",
    "unknown",
];
pub const TRANSACTION_OPERATION_TYPES: &[&str] = &["push", "ack"];
/// The outcomes of a stream cycle, which is a request that commits one batch's state changes, output and ack.
pub const STREAM_CYCLE_OUTCOMES: &[&str] = &[
    "committed",
    "invalid_lease",
    "already_committed",
    "state_too_large",
    "not_found",
    "bad_request",
    "db_error",
    "unavailable",
];
/// Whether messages were the input or the output of a stream query.
pub const STREAM_DIRECTIONS: &[&str] = &["consumed", "emitted"];
/// The results of a stream-processing client's attempt to lease an idle partition in order to close its time windows.
pub const STREAM_CLAIM_STATUS: &[&str] = &["claimed", "busy", "backlog", "missing"];
/// The key-value operations. `putIfAbsent` is counted as `put`.
pub const KV_OPS: &[&str] = &["get", "getMany", "getPrefix", "put", "delete", "incr", "check"];
/// Whether a key-value read found its key, or a write was applied.
pub const KV_OUTCOMES: &[&str] = &["yes", "no"];
/// Whether the bytes of key-value data were read or written.
pub const KV_DIRECTIONS: &[&str] = &["read", "written"];
/// The reasons why a key-value or timer request was rejected.
pub const STATE_DENIALS: &[&str] = &["disabled", "feature_gated", "rate_limited", "quota"];
/// The key-value and timer features that an operator can pause.
pub const STATE_SWITCHES: &[&str] = &["kv", "timersSchedule", "timersFire"];
/// The outcomes of lock requests.
pub const LOCK_OUTCOMES: &[&str] = &["acquired", "held", "contended", "renewed", "released", "lost", "looked"];
/// The results of requests to schedule or cancel a timer.
pub const TIMER_STATUS: &[&str] = &["scheduled", "rescheduled", "cancelled", "absent", "duplicate", "repeated"];
/// The results of trying to fire a due timer. `put_off` means that it will be retried.
pub const TIMER_RESULTS: &[&str] = &["fired", "put_off", "dead", "duplicate"];
/// The `queue` label value that sums up all queues without metrics of their own.
pub const OTHER_QUEUES: &str = "(other)";
/// The initial values of the `queue` label of counters. The queues in `--watched-queues` and the busiest queues are
/// added at runtime.
pub const QUEUES: &[&str] = &[OTHER_QUEUES];
/// The `queue` and `group` label values of gauges. Empty, because the queues to report are chosen at runtime.
pub const WATCHED: &[&str] = &[];
/// The `queue` label of the per-queue gauges. `watched_queues.rs` finds those gauges by this declaration.
pub const PER_QUEUE: (&str, &[&str]) = ("queue", WATCHED);
/// What a partition with a backlog waits for (`store/statistics/group_stats.rs`).
pub const PARTITION_STATES: &[&str] = &["ready", "leased", "waiting", "limited", "paused"];
/// The `result` labels of the Queen MQ gauge `queen_queue_ack_per_minute`.
pub const MINUTE_ACK_RESULTS: &[&str] = &["success", "failed"];
/// The `stat` labels of the Queen MQ gauge `queen_queue_pop_lag_milliseconds`.
pub const LAG_STATS: &[&str] = &["avg", "max"];
/// The `scope` label of Queen MQ gauges that cover the whole database.
pub const CLUSTER: &[&str] = &["cluster"];

/// The names of background tasks. `supervisor.rs` creates each task's series when it starts the task.
pub const LOOPS: &[&str] = &[];
/// The kinds of objects that can keep vacuum from removing dead rows.
pub const VACUUM_BLOCKERS: &[&str] = &["transaction", "prepared_transaction", "replication_slot", "standby_feedback"];
/// Declares a label whose value is free text for alerts. Its series are rebuilt at each scrape, so old values
/// disappear.
pub const FREE_TEXT: &[&str] = &[];
/// The reasons why retention deletes messages. The history of deletions uses the same names.
pub const RETENTION_RULES: &[&str] = &["completed_retention", "retention", "max_wait_time_eviction"];
/// The results of one run of a periodic background task.
pub const PASS_RESULTS: &[&str] = &["done", "failed"];
/// Whether CPU time was spent in user mode or in the kernel.
pub const CPU_MODES: &[&str] = &["user", "system"];
/// The variants of `broker::reports::problems::Kind`, in their order.
pub const PROBLEM_KINDS: &[&str] = &[
    "group_lagging",
    "group_paused",
    "backlog_expiring",
    "held_job",
    "stuck_messages",
    "slots_held",
    "long_job",
    "idle_consumers",
    "large_batches",
    "late_acks",
    "retention_held",
    "test_consumer",
    "unknown_status",
    "no_consumers",
    "queue_paused",
    "queue_full",
    "queue_growing",
    "key_missing",
    "dead_letters",
    "expired_unread",
    "tenant_full",
    "tokens_refused",
    "move_stuck",
    "maintenance",
    "spooled",
    "spool_stranded",
    "quarantined",
    "disk_filling",
    "vacuum_blocked",
    "database_errors",
    "database_slow",
    "database_unavailable",
];
pub const SEVERITIES: &[&str] = &["warning", "critical"];
/// The values of the `statement` label at startup. Each of [`STATEMENTS`] gets its fifteen series when it first runs.
pub const STATEMENTS_RUN: &[&str] = &[];
/// The names of SQL statements, which error messages and logs use too (`store::error::Timed`).
pub const STATEMENTS: &[&str] = &[
    "ack",
    "ack flush",
    "begin of pop",
    "begin of push",
    "begin of transaction",
    "changed partitions",
    "checking waiting partitions",
    "advancing cursors",
    "exporting",
    "importing",
    "begin of retention",
    "claiming",
    "group limits",
    "unordered deliveries",
    "commit of configure",
    "commit of group delete",
    "commit of pop",
    "commit of push",
    "commit of queue delete",
    "commit of seek",
    "commit of transaction",
    "commit of retention",
    "compacting",
    "configure",
    "erasing",
    "group replays",
    "counting dead letters",
    "counting deliverable messages",
    "counting groups",
    "counting keys",
    "counting messages by age",
    "counting queues of a tenant",
    "counting segments",
    "counting traces",
    "creating groups",
    "creating partitions",
    "creating queues",
    "database report",
    "deduplication probe",
    "deleting dead letters",
    "depth",
    "deleting segments",
    "extending a lease",
    "filing dead letters",
    "finding a dead letter",
    "finding a group",
    "finding a message",
    "finding a partition",
    "finding changed sizes",
    "finding dead offsets",
    "finding due timers",
    "finding due work",
    "finding expired keys",
    "finding groups",
    "finding queues",
    "finding queues by label",
    "finding queues of groups",
    "finding recent partitions",
    "finding the next timer",
    "group delete",
    "heartbeat",
    "label changes",
    "letter jobs",
    "message history",
    "lifetime",
    "listing brokers",
    "listing cursors",
    "listing dead letters",
    "listing groups",
    "listing labels",
    "listing lagging cursors",
    "listing messages",
    "listing partitions",
    "listing queues",
    "listing timers",
    "listing trace names",
    "listing traces",
    "listing the audit trail",
    "trimming the audit trail",
    "writing the audit trail",
    "reading limits",
    "setting limits",
    "tenant states",
    "locking cursors",
    "locking dead letters",
    "locking names",
    "locking timers",
    "holding a loop",
    "listing for retention",
    "locking partitions",
    "looking up a commit",
    "moving a subscription",
    "looking for staged messages",
    "moving cursors",
    "notify",
    "hanging up",
    "overview",
    "paging keys",
    "paging partitions",
    "paging queues",
    "partition liveness",
    "ping",
    "problems",
    "purging hashes",
    "purging keys",
    "purging leases",
    "purging minutes",
    "queue delete",
    "quota of keys",
    "reading a cursor",
    "reading a message",
    "reading cursors",
    "reading keys",
    "reading minutes",
    "switches",
    "spool mark",
    "reading queen.meta",
    "deletion history",
    "reading a timestamp",
    "reading segments",
    "reading transaction ids",
    "recent operations",
    "recording a lease",
    "recording a trace",
    "reading notifications",
    "registering groups",
    "removing partitions",
    "removing rows",
    "rescheduling queues",
    "returning leases",
    "rollback of push",
    "rollback of transaction",
    "safe time",
    "sampling dead letters",
    "saving minutes",
    "saving statistics",
    "sealing cursors",
    "seeding cursors",
    "seek",
    "shrinking a lease",
    "shrinking an automatic ack",
    "sign-off",
    "storing segments",
    "subscribing to a label",
    "summing a queue",
    "summing queues",
    "summing sizes",
    "taking a turn",
    "taking lists",
    "taking staged acks",
    "taking staged messages",
    "taking timers",
    "walking partitions",
    "watched queues",
    "claiming idle partitions",
    "repairing times",
    "watching the clock",
    "listing stream partitions",
    "measuring stream state",
    "reading stream shards",
    "reading stream state",
    "registering a stream query",
    "removing stream state",
    "writing stream state",
    "writing keys",
    "writing timers",
    OTHER,
];
