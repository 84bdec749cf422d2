//! The values that the labels of metrics can have.

/// Templates of the routes, and [`OTHER`]. The series are made by `http/request/meter.rs`, from the routes.
pub const ROUTES: &[&str] = &[];
/// Value of a label for whatever its list does not name.
pub const OTHER: &str = "other";
/// Status classes; the last is a client that was gone before its answer.
pub const HTTP_STATUS: &[&str] = &["2xx", "3xx", "4xx", "5xx", "hung_up"];
/// Why a request was refused or failed as a whole.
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
/// How a statement failed (`store/error.rs`).
pub const STORE_ERROR_KINDS: &[&str] = &["unavailable", "closed", "outcome_unknown", "refused", "overtaken", "corrupt"];
/// What became of a pushed message.
pub const PUSH_STATUS: &[&str] = &["queued", "duplicate", "buffered", "failed"];
/// What became of records of the disk spool.
pub const SPOOL_RESULTS: &[&str] = &["spooled", "stored", "duplicate", "quarantined"];
/// What became of messages that were pushed from SQL.
pub const STAGED_RESULTS: &[&str] = &["stored", "duplicate"];
/// Stages that share one database transaction among requests.
pub const FUSION_OPS: &[&str] = &["push", "ack", "transaction"];
/// Operations that have a guarded statement.
pub const GUARDED_OPS: &[&str] = &["push", "claim", "hand_over"];
/// Whether the guards of a write held.
pub const GUARD_RESULTS: &[&str] = &["applied", "failed"];
/// Why the dedup memory asked PostgreSQL.
pub const DEDUP_READS: &[&str] = &["window", "from_offset", "candidates", "earlier"];
/// Which partitions a pop may serve.
pub const POP_SCOPES: &[&str] = &["queue", "partition", "labels"];
/// How a pop ended.
pub const POP_RESULTS: &[&str] = &["messages", "empty", "error"];
/// Where the segments of a claimed span came from.
pub const SPAN_SOURCES: &[&str] = &["memory", "database"];
/// What a claim found in one candidate partition.
pub const CLAIM_OUTCOMES: &[&str] = &["claimed", "empty", "not_yet", "left_over", "gone", "unmet", "emptied"];
/// Which way the autopilot of a group went.
pub const AUTOPILOT_DIRECTIONS: &[&str] = &["wider", "narrower"];
/// Whether a delivery is the first of its message to its group.
pub const ATTEMPTS: &[&str] = &["first", "again"];
/// Why an ack took full hash resolution (`Miss` in `broker/ack/registry/lease.rs`).
pub const ACK_MISS_REASONS: &[&str] =
    &["off", "signal", "no_lease", "unknown", "other_worker", "expired", "partial", "busy"];
/// Roads of an ack (`broker::ack::meter::Road`).
pub const ACK_PATHS: &[&str] = &["fused", "positional", "resolved"];
/// How an ack item was answered.
pub const ACK_RESULTS: &[&str] = &["success", "failure"];
/// How a replay of a dead letter ended.
pub const DEAD_LETTER_MOVE_RESULTS: &[&str] = &["moved", "duplicate", "gone", "failed"];
/// How a transaction was answered: committed, refused for one of the reasons of the wire, or not carried out.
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
/// Operations of a transaction.
pub const TRANSACTION_OPERATION_TYPES: &[&str] = &["push", "ack"];
/// How a stream cycle ended: committed, rolled back for one of the reasons in its response, or answered with 429 or 5xx.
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
/// The result of a stream worker's claim on an idle partition.
pub const STREAM_CLAIM_STATUS: &[&str] = &["claimed", "busy", "backlog", "missing"];
/// Operations on keys; `putIfAbsent` is a `put`.
pub const KV_OPS: &[&str] = &["get", "getMany", "getPrefix", "put", "delete", "incr", "check"];
/// Whether such an operation found something, or was applied.
pub const KV_OUTCOMES: &[&str] = &["yes", "no"];
/// Which way values went.
pub const KV_DIRECTIONS: &[&str] = &["read", "written"];
/// Why a call about keys or timers was not let in.
pub const STATE_DENIALS: &[&str] = &["disabled", "feature_gated", "rate_limited", "quota"];
/// What an operator can pause of keys and timers.
pub const STATE_SWITCHES: &[&str] = &["kv", "timersSchedule", "timersFire"];
/// What came of requests about locks.
pub const LOCK_OUTCOMES: &[&str] = &["acquired", "held", "contended", "renewed", "released", "lost", "looked"];
/// What came of operations on timers.
pub const TIMER_STATUS: &[&str] = &["scheduled", "rescheduled", "cancelled", "absent"];
/// What became of due timers.
pub const TIMER_RESULTS: &[&str] = &["fired", "put_off", "dead"];
/// Where the queues count that are not watched (`broker/statistics/watched_queues.rs`).
pub const OTHER_QUEUES: &str = "(other)";
/// A queue in counters. The watched ones join when their names are known.
pub const QUEUES: &[&str] = &[OTHER_QUEUES];
/// A queue in gauges: only watched ones.
pub const WATCHED: &[&str] = &[];
/// The label of those gauges.
pub const PER_QUEUE: (&str, &[&str]) = ("queue", WATCHED);
/// Of documented gauges.
pub const MINUTE_ACK_RESULTS: &[&str] = &["success", "failed"];
/// Of documented gauges.
pub const LAG_STATS: &[&str] = &["avg", "max"];
/// Of documented gauges that tell about the whole database.
pub const CLUSTER: &[&str] = &["cluster"];

/// Background tasks: a series of each comes with it (`supervisor.rs`).
pub const LOOPS: &[&str] = &[];
/// What can keep vacuum from removing dead rows.
pub const VACUUM_BLOCKERS: &[&str] = &["transaction", "prepared_transaction", "replication_slot", "standby_feedback"];
/// A description for alerts. Its series are rendered for each scrape, so old values do not pile up.
pub const FREE_TEXT: &[&str] = &[];
/// Rules of retention, as in its history.
pub const RETENTION_RULES: &[&str] = &["completed_retention", "retention", "max_wait_time_eviction"];
/// How a pass of a background task ended.
pub const PASS_RESULTS: &[&str] = &["done", "failed"];
/// Whose CPU time.
pub const CPU_MODES: &[&str] = &["user", "system"];
/// Statements by the words that errors and logs use for them (`store::error::Timed`).
pub const STATEMENTS: &[&str] = &[
    "ack",
    "ack flush",
    "begin of pop",
    "begin of push",
    "begin of transaction",
    "changed partitions",
    "exporting",
    "importing",
    "begin of retention",
    "claiming",
    "commit of configure",
    "commit of group delete",
    "commit of pop",
    "commit of push",
    "commit of queue delete",
    "commit of seek",
    "commit of transaction",
    "commit of retention",
    "configure",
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
