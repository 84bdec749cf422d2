//! Declares every Prometheus metric with its name, kind, buckets, labels and help text.
//!
//! All label values are declared too (`metrics/labels.rs`), so every series exists from startup with the value zero.
//! The exceptions are those of queues, groups and SQL statements, on whose first increment no alert may depend.
//! Each module updates its own counters, and gauges are read when Prometheus scrapes the broker (`broker/reports/gauges.rs`).
//! `tests/dashboards.rs` checks that the code, documentation, dashboards and alerts all refer to the same metrics.
//!
//! To bound the number of series, only the gauge of a few held jobs names partitions. Only configured queues and the busiest
//! few get queue and group labels (`broker/activity/watched_queues.rs`). A metric that Queen MQ also has keeps its `queen_` name. All
//! others start with `regent_`.

mod labels;

use metrics::{Label, describe_counter, describe_gauge, describe_histogram};

pub use labels::*;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// The declaration of one metric family.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    /// The upper bounds of a histogram's buckets. This is empty for counters and gauges.
    pub buckets: &'static [f64],
    /// Each label's name, and the values for which a series is created at startup.
    pub labels: &'static [(&'static str, &'static [&'static str])],
    pub help: &'static str,
}

macro_rules! buckets {
    () => {
        &[]
    };
    ($own:ident) => {
        &$own
    };
}

macro_rules! metrics {
    ($($const:ident = $kind:ident $(($buckets:ident))? $name:literal $([$($label:literal $values:ident),+])?, $help:literal;)*) => {
        $(
            #[doc = $help]
            pub const $const: &str = $name;
        )*
        /// Every metric that the broker exposes.
        pub const ALL: &[Metric] = &[$(Metric {
            name: $name,
            kind: Kind::$kind,
            buckets: buckets!($($buckets)?),
            labels: &[$($(($label, $values)),+)?],
            help: $help,
        }),*];
    };
}

const SECONDS: [f64; 15] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0];
const STATEMENT_SECONDS: [f64; 12] = [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.5, 1.0, 5.0];
const AGE_SECONDS: [f64; 12] = [0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 60.0, 600.0, 3600.0, 86400.0];
const COUNTS: [f64; 13] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 16384.0];

metrics! {
    // Metrics of the broker's process.
    UPTIME = Gauge "queen_uptime_seconds", "Seconds since the process started.";
    RESIDENT_MEMORY = Gauge "queen_process_resident_memory_bytes", "Resident memory of the process.";
    CPU = Gauge "regent_process_cpu_seconds" ["mode" CPU_MODES], "CPU time used since the process started. The value only increases.";
    OPEN_FDS = Gauge "regent_process_open_fds", "Open file descriptors.";
    MAX_FDS = Gauge "regent_process_max_fds", "Limit on open file descriptors.";
    LOG_LINES_LOST = Counter "regent_log_lines_lost_total", "Log lines dropped because standard error was blocked, closed or on a full disk.";
    LOOP_RESTARTS = Counter "regent_loop_restarts_total" ["loop" LOOPS], "Restarts of background tasks after a crash.";
    LOOP_RUNNING = Gauge "regent_loop_running" ["loop" LOOPS], "Background tasks that are running.";
    LOOP_PASSES = Counter "regent_loop_passes_total" ["loop" LOOPS, "result" PASS_RESULTS], "Runs of periodic background tasks, by result.";
    DISK_BYTES = Gauge "regent_disk_bytes", "Size of the embedded database's disk. 0 with an external database.";
    DISK_FREE_BYTES = Gauge "regent_disk_free_bytes", "Free space on that disk. Once it is low, this includes reusable space in the tables.";
    POSTGRES_RESTARTS = Counter "regent_postgres_restarts_total", "Restarts of the embedded PostgreSQL after it exited unexpectedly.";

    // Metrics of the HTTP server.
    HTTP_REQUESTS = Counter "regent_http_requests_total" ["route" ROUTES, "status" HTTP_STATUS], "HTTP requests by route template and status class.";
    HTTP_SECONDS = Histogram(SECONDS) "regent_http_request_seconds" ["route" ROUTES], "Request duration, including the time that a long poll waits.";
    HTTP_INFLIGHT = Gauge "regent_http_requests_inflight", "Requests in progress, including long polls.";
    HTTP_CONNECTIONS = Gauge "regent_http_connections", "Open client connections.";
    HTTP_CONNECTIONS_MAX = Gauge "regent_http_connections_max", "Limit on client connections. At the limit, idle connections are closed to admit new ones.";
    HTTP_THROTTLED = Counter "regent_http_throttled_total", "Requests delayed because their client sent too many invalid requests.";
    ERRORS = Counter "regent_errors_total" ["kind" ERROR_KINDS], "Requests that were rejected or failed, by kind of error. Errors of single items in a request are not counted.";

    // Messages of all queues, whichever protocol or SQL function carried them.
    MESSAGES = Counter "regent_messages_total" ["event" MESSAGE_EVENTS], "Messages that were stored, acknowledged or failed, by any route, SQL function or protocol.";

    // Metrics of pushes.
    PUSH_REQUESTS = Counter "queen_process_push_requests_total", "Push requests received.";
    PUSH_MESSAGES = Counter "queen_process_push_messages_total", "Messages received in push requests, whether or not they were stored.";
    PUSH_ITEMS = Counter "regent_push_items_total" ["status" PUSH_STATUS], "Pushed messages by the status returned to the producer.";
    PUSH_PAYLOAD_BYTES = Counter "regent_push_payload_bytes_total", "Payload bytes received in push requests.";
    REQUEST_MEMORY_BYTES = Gauge "regent_request_memory_bytes", "Memory reserved by requests in progress.";
    REQUEST_MEMORY_BYTES_MAX = Gauge "regent_request_memory_bytes_max", "Memory budget for requests. When it is used up, new requests wait briefly and are then rejected.";
    PUSH_INFLIGHT_BYTES = Gauge "regent_push_inflight_bytes", "Request memory held by pushes and by all other requests except acks.";
    PUSH_INFLIGHT_BYTES_MAX = Gauge "regent_push_inflight_bytes_max", "Request memory available to pushes; beyond it they wait, then get 429.";
    ACK_INFLIGHT_BYTES = Gauge "regent_ack_inflight_bytes", "Request memory held by ack requests.";
    ACK_INFLIGHT_BYTES_MAX = Gauge "regent_ack_inflight_bytes_max", "Request memory available to acks; beyond it their items fail with the error pool.";
    PUSH_FLUSH_SECONDS = Histogram(SECONDS) "regent_push_flush_seconds", "Duration of a push flush (group commit), from its first statement to its commit.";
    PUSH_FLUSH_GROUPS = Histogram(COUNTS) "regent_push_flush_groups", "Batches per push flush. A batch holds the messages of one request for one partition.";
    PUSH_FLUSH_MESSAGES = Histogram(COUNTS) "regent_push_flush_messages", "Messages per push flush.";
    PUSH_FLUSH_FAILURES = Counter "regent_push_flush_failures_total", "Push flushes that failed permanently. Their messages were returned with the status failed.";
    PUSH_FLUSH_RETRIES = Counter "regent_push_flush_retries_total", "Push flushes that failed and were retried.";
    PUSH_SEGMENTS = Counter "regent_push_segments_total", "Segments stored. A segment is one row that holds consecutive messages of a partition.";
    BATCHES_FIRED = Counter "queen_batches_fired_total" ["op" FUSION_OPS], "Group commits, by type of operation.";
    BATCH_ITEMS_FIRED = Counter "queen_batch_items_fired_total" ["op" FUSION_OPS], "Requests, or parts of requests, included in group commits.";
    GUARDED_WRITES = Counter "regent_guarded_writes_total" ["op" GUARDED_OPS, "result" GUARD_RESULTS], "Partitions that a push or a pop tried to update with one guarded statement. After a failed guard, the general statements do the work.";
    DEDUP_MEMORY_BYTES = Gauge "regent_dedup_memory_bytes", "Memory used by the deduplication cache of recent transaction ids.";
    DEDUP_CANDIDATES = Counter "regent_dedup_candidates_total", "Possible duplicates that were found in the deduplication cache and checked in PostgreSQL.";
    DEDUP_READS_TOTAL = Counter "regent_dedup_reads_total" ["kind" DEDUP_READS], "Reads of a partition's stored transaction ids from PostgreSQL, by kind of read.";

    // Metrics of pops.
    POP_REQUESTS = Counter "queen_process_pop_requests_total", "Pop requests received.";
    POP_MESSAGES = Counter "queen_process_pop_messages_total", "Messages delivered to consumers.";
    POP_TARGETED = Counter "queen_pop_targeted_total", "Pops that named one partition.";
    POP_WILDCARD = Counter "queen_pop_wildcard_total", "Pops that named a queue, or selected queues by namespace or task.";
    POP_FILL_WAITS = Counter "queen_pop_fill_wait_total", "Pops that waited for a fuller batch because of the queue option minPopWaitTime.";
    POP_FILL_WAIT_MICROSECONDS = Counter "queen_pop_fill_wait_microseconds_total", "Total time that pops waited for a fuller batch because of minPopWaitTime.";
    PARKED_LONG_POLLS = Gauge "queen_parked_long_polls", "Long polls that are waiting for messages.";
    POPS = Counter "regent_pops_total" ["scope" POP_SCOPES, "result" POP_RESULTS], "Pops by scope and result.";
    POP_DELIVERIES = Counter "regent_pop_deliveries_total" ["attempt" ATTEMPTS], "Delivered messages, split into first deliveries, redeliveries, and those after a delay that the handler asked for. A batch counts as its first message does.";
    POP_STUCK_DELIVERIES = Counter "regent_pop_stuck_deliveries_total", "Batches that were delivered more often than the queue's retryLimit explains, while their cursor did not move. Counting starts with the 5th delivery of a batch at the earliest, and with the 25th at the latest.";
    POP_FILTERED = Counter "regent_pop_filtered_messages_total", "Messages that were not delivered to a consumer group, because they do not match its filter.";
    POP_DELIVERY_AGE = Histogram(AGE_SECONDS) "regent_pop_delivery_age_seconds", "Age of the oldest message in each delivered batch. Clock skew between broker and database affects the value.";
    POP_CLAIM_SECONDS = Histogram(SECONDS) "regent_pop_claim_seconds", "Time that a pop takes to claim partitions, including queueing and the creation of cursors.";
    POP_CLAIM_WAIT_SECONDS = Histogram(SECONDS) "regent_pop_claim_wait_seconds", "Time that an autoAck pop waited for room in the queue of acks. Pops that did not wait are not recorded.";
    POP_CLAIMS = Counter "regent_pop_claims_total" ["outcome" CLAIM_OUTCOMES], "Partitions that pops tried to claim, by outcome.";
    POP_CLAIM_FLUSH_POPS = Histogram(COUNTS) "regent_pop_claim_flush_pops", "Pops served per claim statement.";
    POP_SPANS_READ = Counter "regent_pop_spans_read_total" ["from" SPAN_SOURCES], "Claimed message ranges, by whether they were read from the segment cache or from PostgreSQL.";
    SEGMENT_CACHE_BYTES = Gauge "regent_segment_cache_bytes", "Memory used by the cache of recently written segments.";
    POP_CLAIMING = Gauge "regent_pop_claiming", "Pops with autoAck that are claiming, reading or acknowledging messages.";
    POP_WAITING = Gauge "regent_pop_waiting", "Pops queued to claim partitions or to read messages. Long polls that wait for new messages are not counted.";
    PARTITIONS_SEEDED = Counter "regent_ready_partitions_walked_total", "Partitions scanned to build the ready index for a consumer group.";
    AUTOPILOT_LANES = Gauge "regent_pop_autopilot_lanes", "Consumer groups for which the broker chooses the number of partitions per pop (autopilot).";
    AUTOPILOT_CHANGES = Counter "regent_pop_autopilot_changes_total" ["direction" AUTOPILOT_DIRECTIONS], "Changes that the autopilot made to a group's number of partitions per pop.";
    AUTOPILOT_WIDTH = Histogram(COUNTS) "regent_pop_autopilot_width", "Number of partitions per pop chosen by the autopilot, sampled whenever a pop finds a ready partition.";
    DISCOVERY_FEEDS = Gauge "regent_discovery_feeds", "Consumer groups that pop by namespace or task on this broker, counted once per selector.";
    DISCOVERY_MET = Counter "regent_discovery_queues_met_total", "Queues newly discovered by consumer groups that pop by namespace or task.";
    DISCOVERY_VISITED = Counter "regent_discovery_queues_visited_total", "Queues that pops by namespace or task claimed from.";
    READY_ENTRIES = Gauge "regent_ready_entries", "Partitions that may have messages to deliver (the ready index), counted once per consumer group.";
    READY_CHECKS = Counter "regent_ready_checks_total", "Partitions that were checked, without a write, for the end of a lease, delay or limit.";
    READY_FALLBACKS = Counter "regent_ready_fallback_wakeups_total" ["source" FALLBACK_SOURCES], "Partitions with deliverable messages that only a scan found, because no broker reported the event. This stays 0 unless rows were changed by hand.";
    READY_GROUPS = Gauge "regent_ready_groups", "Consumer groups that recently popped on this broker.";
    READY_DEADLINES = Gauge "regent_ready_deadlines", "Partitions scheduled to be checked again when a lease or delay expires.";

    // Metrics of acks.
    ACK_REQUESTS = Counter "queen_process_ack_requests_total", "Ack requests received.";
    ACK_MESSAGES = Counter "queen_process_ack_messages_total", "Items received in ack requests, whether or not they succeeded.";
    ACK_HITS = Counter "regent_ack_hits_total", "Acks that completed exactly the batch delivered under their lease and so took the fast path.";
    ACK_MISSES = Counter "regent_ack_misses_total" ["reason" ACK_MISS_REASONS], "Acks that took the slow path, which looks up transaction ids in PostgreSQL, by reason.";
    ACK_FLUSH_ROWS = Histogram(COUNTS) "regent_ack_flush_rows", "Cursors updated per ack flush (group commit).";
    ACK_FLUSH_SECONDS = Histogram(SECONDS) "regent_ack_flush_seconds", "Duration of an ack flush.";
    ACK_REFUSED = Counter "regent_ack_refused_total", "Fast-path acks that PostgreSQL did not apply and that were retried on the slow path.";
    ACK_FLUSH_FAILURES = Counter "regent_ack_flush_failures_total", "Ack flushes that failed.";
    ACK_QUEUE_DEPTH = Gauge "regent_ack_queue_depth", "Fast-path acks waiting for a flush.";
    ACK_ACTORS = Gauge "regent_ack_partition_actors", "Partitions with a lease in this broker's in-memory lease registry.";
    ACK_REGISTRY_BYTES = Gauge "regent_ack_registry_bytes", "Memory used by the lease registry.";
    ACK_EVICTED = Counter "regent_ack_evicted_total", "Leases evicted from the lease registry because it was full. Their acks take the slow path.";
    ACK_UNREGISTERED = Counter "regent_ack_unregistered_total", "Leases that did not fit into the lease registry. Their acks take the slow path.";
    ACK_SECONDS = Histogram(SECONDS) "regent_ack_seconds" ["path" ACK_PATHS], "Time to process the acks of one lease, by path.";
    ACK_ITEMS = Counter "regent_ack_items_total" ["result" ACK_RESULTS], "Ack items by result.";
    ACK_LATE = Counter "regent_ack_late_total", "Ack items that were rejected because their lease had expired or ended.";
    ACK_UNKNOWN_STATUSES = Counter "regent_ack_unknown_statuses_total", "Ack items whose status the protocol does not define. They are treated as failed.";
    DEAD_LETTERS = Counter "regent_dead_letters_total", "Messages moved to the dead-letter queue.";
    DEAD_LETTER_MOVES = Counter "regent_dead_letter_moves_total" ["result" DEAD_LETTER_MOVE_RESULTS], "Replays of dead letters, by result.";

    // Metrics of transaction requests.
    TRANSACTIONS = Counter "regent_transactions_total" ["outcome" TRANSACTION_OUTCOMES], "Transaction requests by outcome.";
    TRANSACTION_OPERATIONS = Counter "regent_transaction_operations_total" ["type" TRANSACTION_OPERATION_TYPES], "Pushes and acks received in transaction requests, whether or not they were committed.";
    TRANSACTION_FLUSH_BUNDLES = Histogram(COUNTS) "regent_transaction_flush_bundles", "Transaction requests per flush (group commit).";
    TRANSACTION_FLUSH_SECONDS = Histogram(SECONDS) "regent_transaction_flush_seconds", "Duration of a transaction flush.";
    TRANSACTION_FLUSH_RETRIES = Counter "regent_transaction_flush_retries_total", "Transaction flushes that were retried after a transient error.";
    TRANSACTION_SEARCHES = Counter "regent_transaction_searches_total", "Transaction requests that needed an extra lookup because they acknowledged ids outside the leased batch.";
    TRANSACTION_SIGNALS_BELOW = Counter "regent_transaction_signals_below_cursor_total", "Negative acks (failed, retry, dlq) in committed transactions that had no effect because the cursor had already passed the message.";
    TRANSACTION_LOST_ANSWERS = Counter "regent_transaction_lost_answers_total", "Transaction commits whose response from PostgreSQL was lost, so that the broker had to look up the outcome.";
    TRANSACTIONS_WAITING = Gauge "regent_transactions_waiting", "Transaction requests waiting for a flush.";

    // Metrics of stream queries.
    STREAM_CYCLES = Counter "regent_stream_cycles_total" ["outcome" STREAM_CYCLE_OUTCOMES], "Stream cycles by outcome. A cycle commits the state changes, output and ack of one batch.";
    STREAM_MESSAGES = Counter "regent_stream_messages_total" ["direction" STREAM_DIRECTIONS], "Messages that stream queries consumed from source queues and emitted to sink queues.";
    STREAM_CLAIMS = Counter "regent_stream_claims_total" ["status" STREAM_CLAIM_STATUS], "Idle partitions that stream workers tried to lease in order to close windows, by result.";
    STREAM_STATE_BYTES = Gauge "regent_stream_state_bytes", "Disk space that the state of all stream queries takes in PostgreSQL, including indexes.";

    // Metrics of the key-value store and timers.
    KV_OPERATIONS = Counter "queen_kv_ops_total" ["op" KV_OPS, "outcome" KV_OUTCOMES], "Key-value operations, including those in transactions and for locks, by operation and outcome.";
    KV_BYTES = Counter "queen_kv_bytes_total" ["direction" KV_DIRECTIONS], "Bytes of values read and written by key-value operations.";
    KV_DENIED = Counter "queen_kv_read_rejected_total" ["reason" STATE_DENIALS], "Key-value and lock requests that were rejected, by reason. Both reads and writes are counted.";
    KV_EXPIRED = Gauge "queen_kv_expired_not_pruned", "Expired keys whose rows have not been deleted yet, capped at 2,000.";
    KV_EXPIRY_LAG = Gauge "queen_kv_expiry_lag_seconds", "Time since the oldest undeleted key expired.";
    KV_PRUNED = Counter "regent_kv_pruned_total", "Expired keys deleted by this broker.";
    LOCK_REQUESTS = Counter "regent_lock_requests_total" ["outcome" LOCK_OUTCOMES], "Lock requests by outcome.";
    STATE_PAUSED = Gauge "regent_state_paused" ["switch" STATE_SWITCHES], "1 while an operator has paused the key-value store, timer scheduling or timer firing.";
    TIMER_OPERATIONS = Counter "regent_timer_operations_total" ["status" TIMER_STATUS], "Requests to schedule or cancel a timer, including those in transactions, by status.";
    TIMERS_DENIED = Counter "queen_timers_schedule_rejected_total" ["reason" STATE_DENIALS], "Requests to schedule timers that were rejected, by reason.";
    TIMERS_DUE = Gauge "queen_timers_due", "Timers that are due and have not fired, capped at 2,000.";
    TIMERS_LATE = Gauge "queen_timers_oldest_late_seconds", "Time since the oldest unfired timer became due.";
    TIMERS = Counter "regent_timers_total" ["result" TIMER_RESULTS], "Due timers by result: fired, postponed after an error, dead-lettered, or dropped as duplicates.";
    TIMERS_LAG = Histogram(AGE_SECONDS) "queen_timers_fire_lag_seconds", "Time from when a timer was due until its message was stored.";

    // Metrics of the disk spool.
    SPOOL_PENDING = Gauge "queen_file_buffer_pending", "Messages in this broker's disk spool that are not in PostgreSQL yet.";
    SPOOL_PARTITIONS_HELD = Gauge "regent_spool_partitions_held", "Partitions whose spooled messages are blocked by a missing encryption key, a missing privilege or a deletion in progress.";
    SPOOL_FAILED = Gauge "queen_file_buffer_failed", "Messages that could not be written to the disk spool and were returned with the status failed.";
    SPOOL_DB_HEALTHY = Gauge "queen_file_buffer_db_healthy", "1 while PostgreSQL accepts pushes, 0 while it is unavailable and pushes go to the disk spool.";
    SPOOL_RECORDS = Counter "regent_spool_records_total" ["result" SPOOL_RESULTS], "Messages in the disk spool by event: written, stored in PostgreSQL, found to be duplicates, or quarantined.";
    MAINTENANCE = Gauge "queen_maintenance_mode_enabled", "1 while push maintenance mode is on.";

    // Metrics of pushes and acks made through SQL functions.
    STAGED_MESSAGES = Counter "regent_staged_messages_total" ["result" STAGED_RESULTS], "Messages pushed with the SQL function queen.push that this broker moved to their partitions, by result.";
    STAGED_AGE = Histogram(AGE_SECONDS) "regent_staged_age_seconds", "Time from the queen.push call until the message is in its partition, including the rest of the caller's transaction. The oldest message of each batch is recorded.";
    STAGED_ACKS = Counter "regent_staged_acks_total", "Acks made with the SQL function queen.ack that this broker processed after their commit, counted once per partition.";
    STAGED_PARTITIONS_HELD = Gauge "regent_staged_partitions_held", "Partitions with messages from queen.push that cannot be stored at present. The messages wait in order, and the log gives the reason.";

    // Per-queue metrics. They exist only for the queues in `--watched-queues` and for the busiest few.
    QUEUE_PUSHED = Counter "regent_queue_pushed_messages_total" ["queue" QUEUES], "Messages stored by this broker, by watched queue.";
    QUEUE_POPPED = Counter "regent_queue_popped_messages_total" ["queue" QUEUES], "Messages delivered by this broker, by watched queue.";
    QUEUE_ACKED = Counter "regent_queue_acked_messages_total" ["queue" QUEUES, "result" ACK_RESULTS], "Ack items processed by this broker, by watched queue. Messages delivered with autoAck are included.";
    GROUP_POPPED = Counter "regent_group_popped_messages_total" ["queue" WATCHED, "group" WATCHED], "Messages that this broker delivered to the consumer group.";
    GROUP_ACKED = Counter "regent_group_acked_messages_total" ["queue" WATCHED, "group" WATCHED, "result" ACK_RESULTS], "Acks of the consumer group on this broker, by any route, SQL function or protocol. Negative and rejected acks count as failure.";
    GROUP_DEAD_LETTERS = Counter "regent_group_dead_letters_total" ["queue" WATCHED, "group" WATCHED], "Dead letters that this broker stored for the consumer group.";
    QUEUE_RETAINED = Gauge "regent_queue_retained_messages" ["queue" WATCHED], "Messages stored in the queue, whether or not they were consumed.";
    QUEUE_GROWTH = Gauge "regent_queue_growth_bytes_per_day" ["queue" WATCHED], "Recent growth of a queue that has no retention.";
    QUEUE_PENDING = Gauge "regent_queue_pending_messages" ["queue" WATCHED], "Messages in the queue that at least one consumer group has not finished.";
    QUEUE_LEASED = Gauge "regent_queue_leased_messages" ["queue" WATCHED], "Pending messages that are currently leased to a consumer.";
    QUEUE_OLDEST_AGE = Gauge "regent_queue_oldest_pending_seconds" ["queue" WATCHED], "Age of the oldest pending message, or 0 if there is none.";
    GROUP_LAG = Gauge "regent_group_lag_messages" ["queue" WATCHED, "group" WATCHED], "Messages that the consumer group has not finished. Reported for every group of a queue in --watched-queues, and otherwise for the 20 with the most work.";
    GROUP_LAG_SECONDS = Gauge "regent_group_lag_seconds" ["queue" WATCHED, "group" WATCHED], "Age of the oldest message that the consumer group has not finished, or 0. On an unordered queue, only deliverable messages count.";
    GROUP_DELIVERABLE = Gauge "regent_group_deliverable_messages" ["queue" WATCHED, "group" WATCHED], "An estimate of the consumer group's backlog that waits only for a consumer, and not for a pause, a delay or a limit. Scale consumers by it.";
    GROUP_DELIVERABLE_SECONDS = Gauge "regent_group_deliverable_seconds" ["queue" WATCHED, "group" WATCHED], "Longest time for which a message of the consumer group has waited only for a consumer, or 0.";
    GROUP_RUNNING = Gauge "regent_group_running_messages" ["queue" WATCHED, "group" WATCHED], "Messages that the consumer group holds under a live lease.";
    GROUP_PARTITIONS = Gauge "regent_group_partitions" ["queue" WATCHED, "group" WATCHED, "state" PARTITION_STATES], "Partitions in which the consumer group has a backlog or is paused, by what they wait for. Reported for 20 groups of each queue.";
    GROUP_CENSUS_AGE = Gauge "regent_group_census_age_seconds" ["queue" WATCHED, "group" WATCHED], "Time since the consumer group's gauges were last known to be current.";
    QUEUE_PARKED = Gauge "regent_queue_parked_pops" ["queue" WATCHED], "Long polls on this broker that are waiting for messages from the queue.";
    QUEUE_SNAPSHOT_AGE = Gauge "regent_queue_snapshot_age_seconds" ["queue" WATCHED], "Time since the queue's message counts were computed.";
    PROBLEMS = Gauge "regent_problems" ["kind" PROBLEM_KINDS, "severity" SEVERITIES], "Current problems of all tenants. Every broker reports the same list.";
    QUEUE_PROBLEMS = Gauge "regent_queue_problems" ["queue" WATCHED, "kind" PROBLEM_KINDS, "severity" SEVERITIES], "Current problems of the queue and its groups. It exists only while there are some.";
    HELD_JOB_FAILURES = Gauge "regent_held_job_failures" ["queue" WATCHED, "group" WATCHED, "partition" WATCHED], "Failures of a job that its partition waits for. It names one partition of each of up to 20 groups with the problem held_job.";
    DLQ_DEPTH = Gauge "queen_dlq_depth" ["scope" CLUSTER], "Dead letters in all queues, as of the latest statistics.";
    DLQ_DEPTH_BY_QUEUE = Gauge "queen_dlq_depth_by_queue" ["queue" WATCHED], "Dead letters in the queue.";
    QUEUE_PUSH_MESSAGES_PER_MINUTE = Gauge "queen_queue_push_messages_per_minute" ["queue" WATCHED], "Messages stored in the latest recorded minute, by all brokers.";
    QUEUE_PUSH_REQUESTS_PER_MINUTE = Gauge "queen_queue_push_requests_per_minute" ["queue" WATCHED], "Push requests in the latest recorded minute.";
    QUEUE_POP_MESSAGES_PER_MINUTE = Gauge "queen_queue_pop_messages_per_minute" ["queue" WATCHED], "Messages delivered in the latest recorded minute.";
    QUEUE_POP_EMPTY_PER_MINUTE = Gauge "queen_queue_pop_empty_per_minute" ["queue" WATCHED], "Pops that returned no messages in the latest recorded minute.";
    QUEUE_CONFLATED_PER_MINUTE = Gauge "queen_queue_conflated_per_minute" ["queue" WATCHED], "Messages skipped by conflation in the latest recorded minute.";
    QUEUE_TRANSACTIONS_PER_MINUTE = Gauge "queen_queue_transactions_per_minute" ["queue" WATCHED], "Transaction requests in the latest recorded minute.";
    QUEUE_ACK_PER_MINUTE = Gauge "queen_queue_ack_per_minute" ["queue" WATCHED, "result" MINUTE_ACK_RESULTS], "Ack items processed in the latest recorded minute, by result.";
    QUEUE_POP_LAG = Gauge "queen_queue_pop_lag_milliseconds" ["queue" WATCHED, "stat" LAG_STATS], "Age of messages at delivery in the latest recorded minute.";
    QUEUE_PARKED_CONSUMERS = Gauge "queen_queue_parked_consumers" ["queue" WATCHED], "Average number of waiting long polls in the latest recorded minute, on all brokers.";
    QUEUE_METRICS_AGE = Gauge "queen_queue_metrics_age_seconds" ["queue" WATCHED], "Seconds since the start of the latest recorded minute.";

    // Metrics of retention.
    RETENTION_SEGMENTS = Counter "regent_retention_segments_total" ["rule" RETENTION_RULES], "Segments deleted, by retention rule.";
    RETENTION_MESSAGES = Counter "regent_retention_messages_total" ["rule" RETENTION_RULES], "Messages deleted, by retention rule.";
    EXPIRED_UNREAD = Counter "regent_expired_unread_total", "Messages that expired before they were consumed. One broker counts each.";
    RETENTION_HASH_ROWS = Counter "regent_retention_hash_rows_total", "Rows deleted from the index of transaction id hashes.";
    RETENTION_PARTITIONS = Counter "regent_retention_partitions_removed_total", "Empty, unused partitions removed.";
    RETENTION_STEP_SECONDS = Histogram(SECONDS) "regent_retention_step_seconds", "Duration of one retention transaction, including waits for a connection and for locks.";
    RETENTION_LAG = Gauge "regent_retention_lag_seconds", "How long the most overdue queue has been waiting for retention. 0 on brokers that are not running retention.";
    REMOVALS = Gauge "regent_removals", "Deleted queues and consumer groups whose rows are still being removed, capped at 100. Reported by the broker that runs retention.";
    RETENTION_WALKED = Counter "regent_retention_partitions_walked_total", "Partitions checked by the periodic scan that repairs the retention work list.";

    // Metrics of tenant moves.
    TENANT_HOLD_SECONDS = Gauge "regent_tenant_hold_seconds", "The longest time for which a move has been holding a tenant's writes. It is 0 while no tenant is held.";
    TENANTS_IMPORTING = Gauge "regent_tenants_importing", "Moves and imports into this cell that have begun and not ended.";

    // Metrics of the communication with other brokers.
    PEERS = Gauge "regent_peers", "Other live brokers that use the same database.";
    PEER_NOTIFICATIONS_SENT = Counter "regent_peer_notifications_sent_total", "Notifications sent to other brokers.";
    PEER_NOTIFICATIONS_HEARD = Counter "regent_peer_notifications_heard_total", "Notifications received from other brokers and processed.";
    PEER_NOTIFICATIONS_LOST = Counter "regent_peer_notifications_lost_total", "Notifications that could not be sent. Other brokers catch up by scanning their active queues.";
    PEER_NOTIFICATIONS_MISSED = Counter "regent_peer_notifications_missed_total", "Notifications from other brokers that never arrived, detected by gaps in their sequence numbers. This broker catches up from the database.";
    PEER_SILENCES = Counter "regent_peer_silences_total", "Times that another broker's heartbeats stopped, or that this broker did not receive its own notifications.";
    READY_WALKS = Counter "regent_ready_walks_total", "Scans of the partitions of active queues. A scan runs every 300 s (less often with millions of partitions), and after missed notifications or a lost connection.";

    // Metrics of the PostgreSQL connections.
    POOL_SIZE = Gauge "queen_db_pool_size", "Open connections to PostgreSQL.";
    POOL_IDLE = Gauge "queen_db_pool_idle", "Idle connections to PostgreSQL.";
    POOL_ACTIVE = Gauge "queen_db_pool_active", "Connections to PostgreSQL that are in use.";
    POOL_MAX = Gauge "regent_db_pool_max", "Limit on pooled connections to PostgreSQL.";
    CONNECTIONS_OPENED = Counter "regent_db_connections_opened_total", "Connections to PostgreSQL opened since the process started.";
    STATEMENT_SECONDS_TOTAL = Histogram(STATEMENT_SECONDS) "regent_db_statement_seconds" ["statement" STATEMENTS_RUN], "Duration of round trips to PostgreSQL, by statement. The wait for a connection is included in a standalone statement and in the first statement of a transaction.";
    VACUUM_BLOCKED_SECONDS = Gauge "regent_db_vacuum_blocked_seconds" ["kind" VACUUM_BLOCKERS, "holder" FREE_TEXT, "fix" FREE_TEXT], "How long the oldest transaction, replication slot or standby of each kind has kept vacuum from removing dead rows. It is 0 while regent doctor has no warning about that kind.";
    STORE_ERRORS = Counter "regent_db_errors_total" ["kind" STORE_ERROR_KINDS], "Failed statements, commits and attempts to get a connection, by kind.";
}

impl Metric {
    /// Returns every combination of this metric's declared label values, one per series to create at startup. The
    /// result is empty if a label's values are only known at runtime.
    pub fn series(&self) -> Vec<Vec<Label>> {
        let mut all = vec![Vec::new()];
        for (key, values) in self.labels {
            let extend = |one: Vec<Label>| {
                values.iter().map(move |value| {
                    let label = Label::from_static_parts(key, value);
                    one.iter().cloned().chain([label]).collect()
                })
            };
            all = all.into_iter().flat_map(extend).collect();
        }
        all
    }
}

/// Registers every metric's help text, and initializes its series to zero. The metrics recorder must already be
/// installed.
pub fn register() {
    for metric in ALL {
        match metric.kind {
            Kind::Counter => describe_counter!(metric.name, metric.help),
            Kind::Gauge => describe_gauge!(metric.name, metric.help),
            Kind::Histogram => describe_histogram!(metric.name, metric.help),
        }
        for labels in metric.series() {
            match metric.kind {
                Kind::Counter => metrics::counter!(metric.name, labels).absolute(0),
                Kind::Gauge => metrics::gauge!(metric.name, labels).set(0.0),
                // A histogram only has to be created, and starts with empty buckets.
                Kind::Histogram => drop(metrics::histogram!(metric.name, labels)),
            }
        }
    }
}
