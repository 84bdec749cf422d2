-- The current tables of a Regent database, grouped by subject. They are internal and can change. This file omits privileges, and is
-- meant for reading: only the migrations can create a database. The functions are in src/store/**/functions, and
-- docs/reference/sql.md describes those that applications may call.
--
-- The tables log_partitions, log_consumers, kv and timers have no unique indexes, because those are slow beside a long transaction.
-- Locks and the trigger reject_duplicate_keys keep their rows unique. docs/internals/decisions/storage.md explains the indexes on
-- GREATEST.
--
-- Generated from a migrated database and docs/schema/descriptions.ini. Do not edit; run `make docs`.
--
--  1. Queues and the log
--  2. Consumer groups, cursors and leases
--  3. Unordered queues and limits of groups
--  4. Uniqueness of partitions and cursors
--  5. Dead letters
--  6. Pushes from SQL
--  7. Acks from SQL
--  8. Keys, locks and timers
--  9. Streams
-- 10. Retention
-- 11. Erasure
-- 12. Brokers and their spools
-- 13. The database's clock
-- 14. Tenants and their limits
-- 15. Imports and tenant moves
-- 16. Statistics, traces and message history
-- 17. Ids and migrations

-- =========================================================================================================================================
-- 1. Queues and the log
-- =========================================================================================================================================

-- One row per queue, with its tenant, labels and options. Only release 0.8.0 uses removed_options and options_removed_at. Workers use lease_time only while it equals declared_lease_time, and a retry_limit of 3 only if it equals declared_retry_limit.
CREATE TABLE queen.queues (
    id                              integer GENERATED ALWAYS AS IDENTITY,
    tenant                          uuid NOT NULL DEFAULT queen.default_tenant(),
    name                            text COLLATE "C" NOT NULL,
    namespace                       text COLLATE "C" NOT NULL DEFAULT '',
    task                            text COLLATE "C" NOT NULL DEFAULT '',
    lease_time                      integer NOT NULL DEFAULT 60,
    retry_limit                     integer NOT NULL DEFAULT 3,
    retry_delay                     integer NOT NULL DEFAULT 0,
    dead_letter_queue               boolean NOT NULL DEFAULT true,
    dlq_after_max_retries           boolean NOT NULL DEFAULT true,
    delayed_processing              integer NOT NULL DEFAULT 0,
    window_buffer                   integer NOT NULL DEFAULT 0,
    min_pop_wait_time               integer NOT NULL DEFAULT 0,
    retention_enabled               boolean NOT NULL DEFAULT false,
    retention_seconds               integer NOT NULL DEFAULT 0,
    completed_retention_seconds     integer NOT NULL DEFAULT 0,
    max_wait_time_seconds           integer NOT NULL DEFAULT 0,
    encryption_enabled              boolean NOT NULL DEFAULT false,
    dedup_window_seconds            integer NOT NULL DEFAULT 3600,
    retention_sink_hold             text NOT NULL DEFAULT '',
    retention_sink_hold_max_seconds integer NOT NULL DEFAULT 604800,
    priority                        integer NOT NULL DEFAULT 0,
    ttl                             integer NOT NULL DEFAULT 3600,
    max_size                        integer NOT NULL DEFAULT 0,
    created_at                      timestamptz NOT NULL DEFAULT now(),
    labelled_by                     xid8 DEFAULT pg_current_xact_id(),
    paused_at                       timestamptz,
    history_seconds                 integer,
    max_deliveries                  integer NOT NULL DEFAULT 0,
    retry_backoff                   double precision NOT NULL DEFAULT 1,
    retry_delay_max                 integer NOT NULL DEFAULT 0,
    fenced                          boolean NOT NULL DEFAULT false,
    ordered                         boolean NOT NULL DEFAULT true,
    was_unordered                   boolean NOT NULL DEFAULT false,
    max_concurrency                 integer NOT NULL DEFAULT 0,
    max_messages_per_second         integer NOT NULL DEFAULT 0,
    paused_groups                   text[] NOT NULL DEFAULT '{}'::text[],
    max_stored_bytes                bigint NOT NULL DEFAULT 0,
    dead_letter_retention_seconds   integer NOT NULL DEFAULT 0,
    group_expiry_seconds            integer NOT NULL DEFAULT 0,
    profile                         jsonb,
    removed_options                 text[],
    options_removed_at              timestamptz,
    max_concurrency_per_partition   integer NOT NULL DEFAULT 0,
    max_rate_per_partition          double precision NOT NULL DEFAULT 0,
    initial_offset                  bigint NOT NULL DEFAULT 0,
    declared_lease_time             integer,
    declared_retry_limit            integer,
    keep_last_message               boolean NOT NULL DEFAULT false,
    PRIMARY KEY (id),
    UNIQUE (tenant, name),
    CONSTRAINT partition_limits_need_unordered
        CHECK (NOT ordered OR max_concurrency_per_partition = 0 AND max_rate_per_partition = 0::double precision)
);
CREATE INDEX queues_by_redrive_target ON queen.queues ((profile ->> 'deadLetterQueue')) WHERE (profile ->> 'deadLetterQueue') IS NOT NULL;
CREATE INDEX queues_expiring_groups ON queen.queues (group_expiry_seconds) WHERE group_expiry_seconds > 0;
CREATE INDEX queues_expiring_letters ON queen.queues (dead_letter_retention_seconds) WHERE dead_letter_retention_seconds > 0;
CREATE INDEX queues_history ON queen.queues (history_seconds) WHERE history_seconds IS NOT NULL;
CREATE INDEX queues_labelled ON queen.queues (labelled_by);
CREATE INDEX queues_of_namespace ON queen.queues (GREATEST(tenant), GREATEST(namespace), (task || '')) WHERE GREATEST(namespace) IS NOT NULL;
CREATE INDEX queues_of_task ON queen.queues (GREATEST(tenant), GREATEST(task)) WHERE GREATEST(task) IS NOT NULL;
CREATE INDEX queues_paused ON queen.queues (paused_at) WHERE paused_at IS NOT NULL;
CREATE INDEX queues_size_limited ON queen.queues (max_stored_bytes) WHERE max_stored_bytes > 0;
CREATE INDEX queues_with_removed_options ON queen.queues (options_removed_at) WHERE removed_options IS NOT NULL;
CREATE TRIGGER delete_stream_queries AFTER DELETE ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.delete_stream_queries();
CREATE TRIGGER fence BEFORE DELETE ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_changed BEFORE UPDATE ON queen.queues FOR EACH ROW
    WHEN (old.fenced = new.fenced)
    EXECUTE FUNCTION queen.fence_queue();
CREATE TRIGGER fence_new BEFORE INSERT ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.fence_queue();
CREATE TRIGGER queues_awaited AFTER INSERT OR UPDATE OF namespace, task ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.register_waiting_groups();
CREATE TRIGGER queues_labelled_changed AFTER UPDATE ON queen.queues FOR EACH ROW
    WHEN (old.namespace IS DISTINCT FROM new.namespace OR old.task IS DISTINCT FROM new.task)
    EXECUTE FUNCTION queen.register_label_groups();
CREATE TRIGGER queues_labelled_new AFTER INSERT ON queen.queues FOR EACH ROW
    WHEN (new.namespace <> '' OR new.task <> '')
    EXECUTE FUNCTION queen.register_label_groups();
CREATE TRIGGER queues_windows_changed AFTER UPDATE ON queen.queues FOR EACH ROW
    WHEN (old.retention_enabled IS DISTINCT FROM new.retention_enabled
       OR old.retention_seconds IS DISTINCT FROM new.retention_seconds
       OR old.completed_retention_seconds IS DISTINCT FROM new.completed_retention_seconds
       OR old.max_wait_time_seconds IS DISTINCT FROM new.max_wait_time_seconds
       OR old.dedup_window_seconds IS DISTINCT FROM new.dedup_window_seconds
       OR old.retention_sink_hold IS DISTINCT FROM new.retention_sink_hold
       OR old.retention_sink_hold_max_seconds IS DISTINCT FROM new.retention_sink_hold_max_seconds
       OR old.keep_last_message IS DISTINCT FROM new.keep_last_message
       OR old.ordered IS DISTINCT FROM new.ordered)
    EXECUTE FUNCTION queen.note_queue_windows();
CREATE TRIGGER queues_windows_new AFTER INSERT ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.note_queue_windows();
CREATE TRIGGER record_deletion AFTER DELETE ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.record_queue_deletion();

-- One row per partition, with its range of offsets. Every push updates this row to assign the next offsets. The first one is the queue's initial_offset, which rises when retention deletes a partition.
CREATE TABLE queen.log_partitions (
    id             bigint GENERATED ALWAYS AS IDENTITY,
    last_offset    bigint NOT NULL DEFAULT -1,
    log_start      bigint NOT NULL DEFAULT 0,
    txns_start     bigint NOT NULL DEFAULT 0,
    last_write_at  timestamptz NOT NULL DEFAULT now(),
    created_at     timestamptz DEFAULT now(),
    queue_id       integer NOT NULL,
    name           text COLLATE "C" NOT NULL,
    last_id        uuid,
    initial_offset bigint,
    kept_end       bigint
) WITH (vacuum_truncate = off, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0, autovacuum_vacuum_scale_factor = 0.2,
        autovacuum_analyze_scale_factor = 0.9, fillfactor = 85);
ALTER TABLE queen.log_partitions REPLICA IDENTITY FULL;
CREATE INDEX log_partitions_by_id ON queen.log_partitions (id) WITH (deduplicate_items=off);
CREATE INDEX log_partitions_by_name ON queen.log_partitions (queue_id, name) WITH (deduplicate_items=off);
CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.log_partitions REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT
    WHEN (current_setting('queen.locks_keys', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.reject_duplicate_keys();

-- The messages. Each row is a segment: consecutive messages of one partition, packed and usually compressed by the broker.
CREATE TABLE queen.log_segments (
    partition_id  bigint NOT NULL,
    base_offset   bigint NOT NULL,
    created_at    timestamptz NOT NULL,
    writer        xid8 NOT NULL DEFAULT pg_current_xact_id(),
    message_count integer NOT NULL,
    payload_bytes integer NOT NULL,
    frames        bytea NOT NULL,
    PRIMARY KEY (partition_id, base_offset)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.1, autovacuum_vacuum_insert_scale_factor = 0.3, toast_tuple_target = 8160,
        autovacuum_vacuum_cost_limit = 2000, autovacuum_analyze_threshold = 1000000, autovacuum_analyze_scale_factor = 0.5,
        toast.vacuum_truncate = off, toast.autovacuum_vacuum_scale_factor = 0.1, toast.autovacuum_vacuum_insert_scale_factor = 0.3,
        toast.autovacuum_vacuum_cost_limit = 2000);
ALTER TABLE queen.log_segments ALTER COLUMN frames SET STORAGE EXTERNAL;

-- A 16-byte hash of each message's transaction id, in offset order. Deduplication and acks find messages by these hashes.
CREATE TABLE queen.log_txns (
    partition_id bigint NOT NULL,
    base_offset  bigint NOT NULL,
    created_at   timestamptz NOT NULL,
    hashes       bytea NOT NULL,
    dated        boolean NOT NULL DEFAULT false,
    shifted_by   smallint,
    PRIMARY KEY (partition_id, base_offset)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.1, autovacuum_vacuum_insert_scale_factor = 0.3, toast_tuple_target = 8160,
        autovacuum_vacuum_cost_limit = 2000, autovacuum_analyze_threshold = 1000000, autovacuum_analyze_scale_factor = 0.5,
        toast.vacuum_truncate = off, toast.autovacuum_vacuum_scale_factor = 0.1, toast.autovacuum_vacuum_insert_scale_factor = 0.3,
        toast.autovacuum_vacuum_cost_limit = 2000);
ALTER TABLE queen.log_txns ALTER COLUMN hashes SET STORAGE EXTERNAL;

-- The latest deletion of each queue name, so that spooled or staged messages cannot re-create the queue, nor pops an SQS one. A re-created queue keeps its encryption.
CREATE TABLE queen.deleted_queues (
    tenant        uuid NOT NULL,
    name          text COLLATE "C" NOT NULL,
    deleted_at    timestamptz NOT NULL,
    snapshot      pg_snapshot NOT NULL,
    had_profile   boolean NOT NULL DEFAULT false,
    was_encrypted boolean NOT NULL DEFAULT false,
    PRIMARY KEY (tenant, name)
);
CREATE INDEX deleted_queues_age ON queen.deleted_queues (deleted_at);

-- Deleted queues and consumer groups whose remaining rows the brokers are still deleting in batches.
CREATE TABLE queen.removals (
    id         bigint GENERATED ALWAYS AS IDENTITY,
    queue_id   integer NOT NULL,
    group_id   integer,
    after      text COLLATE "C",
    queue_name text,
    PRIMARY KEY (id)
);

-- =========================================================================================================================================
-- 2. Consumer groups, cursors and leases
-- =========================================================================================================================================

-- One row per consumer group and queue, with the subscription mode that decides where the group starts, and its filter.
CREATE TABLE queen.consumer_groups (
    id                    integer GENERATED ALWAYS AS IDENTITY,
    queue_id              integer NOT NULL,
    name                  text COLLATE "C" NOT NULL,
    mode                  text,
    subscribed_at         timestamptz,
    snapshot              pg_snapshot,
    conflation            boolean NOT NULL DEFAULT false,
    created_at            timestamptz NOT NULL DEFAULT now(),
    registered_at         timestamptz,
    seeks                 integer,
    conflation_open       boolean NOT NULL DEFAULT false,
    fenced                boolean NOT NULL DEFAULT false,
    snapshot_origin       bigint DEFAULT queen.xid_origin(),
    subscription_snapshot pg_snapshot,
    filter                text,
    filter_open           boolean NOT NULL DEFAULT false,
    PRIMARY KEY (id),
    UNIQUE (queue_id, name),
    CHECK (filter IS NULL OR NOT conflation),
    CHECK (mode = ANY (ARRAY['all', 'new', 'timestamp']))
);
CREATE INDEX consumer_groups_name ON queen.consumer_groups (name, queue_id);
CREATE INDEX consumer_groups_registered ON queen.consumer_groups ((queue_id + 0)) WHERE mode IS NOT NULL;
CREATE TRIGGER delete_allowance AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.delete_allowance();
CREATE TRIGGER delete_scan_mark AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.delete_scan_mark();
CREATE TRIGGER fence BEFORE INSERT OR DELETE ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.fence_group();
CREATE TRIGGER fence_changed BEFORE UPDATE ON queen.consumer_groups FOR EACH ROW
    WHEN (old.fenced = new.fenced)
    EXECUTE FUNCTION queen.fence_group();

-- The cursors: a group's last completed offset in one partition, with its current lease and the offsets that a filter has left out of it, retry state, held job, pause and last error.
CREATE TABLE queen.log_consumers (
    partition_id      bigint NOT NULL,
    group_id          integer NOT NULL,
    batch_retry_count integer NOT NULL DEFAULT 0,
    committed         bigint NOT NULL,
    total_consumed    bigint DEFAULT 0,
    attempts          integer,
    attempt_start     bigint,
    attempt_end       bigint,
    batch_end         bigint,
    worker_id         uuid,
    lease_expires_at  timestamptz,
    lease_acquired_at timestamptz,
    not_before        timestamptz,
    sought_after      integer,
    expired_ends      bigint[],
    handed_out        bigint,
    handed_at         timestamptz,
    next_due          timestamptz,
    due_marks         timestamptz[],
    due_locked        tid[],
    due_limits        integer[],
    released_end      bigint,
    last_error        bytea,
    excused_attempts  integer,
    running           bigint[],
    rate_at           timestamptz,
    paused_until      timestamptz,
    pause_set_at      timestamptz,
    held_offset       bigint,
    filtered          bytea
) WITH (vacuum_truncate = off, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0, fillfactor = 80,
        autovacuum_vacuum_scale_factor = 0.2, autovacuum_analyze_scale_factor = 0.9);
ALTER TABLE queen.log_consumers REPLICA IDENTITY FULL;
CREATE INDEX log_consumers_by_key ON queen.log_consumers (partition_id, group_id) WITH (deduplicate_items=off);
CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.log_consumers REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT
    WHEN (current_setting('queen.locks_keys', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.reject_duplicate_keys();

-- The partitions of each lease that covers several. A lease on one partition needs no row, because its id encodes the partition. An empty list marks an unordered lease from which an operator has taken a message.
CREATE TABLE queen.leases (
    id            uuid NOT NULL,
    partition_ids bigint[] NOT NULL,
    expires_at    timestamptz NOT NULL,
    PRIMARY KEY (id)
);
ALTER TABLE queen.leases ALTER COLUMN partition_ids SET STATISTICS 0;
CREATE TRIGGER leases_purged AFTER DELETE ON queen.leases REFERENCING OLD TABLE AS purged FOR EACH STATEMENT
    EXECUTE FUNCTION queen.purge_settled_partitions();

-- The time of the last ack under each lease that was then ten seconds old and still held messages. The check for long jobs counts from it.
CREATE UNLOGGED TABLE queen.lease_acks (
    lease_id uuid NOT NULL,
    acked_at timestamptz NOT NULL,
    PRIMARY KEY (lease_id)
) WITH (vacuum_truncate = off);

-- Consumer groups that have popped a queue that does not exist yet.
CREATE TABLE queen.queue_subscriptions (
    tenant          uuid NOT NULL,
    queue_name      text COLLATE "C" NOT NULL,
    group_name      text COLLATE "C" NOT NULL,
    mode            text NOT NULL,
    subscribed_at   timestamptz,
    conflation      boolean,
    seen_at         timestamptz NOT NULL,
    snapshot        pg_snapshot,
    snapshot_origin bigint,
    PRIMARY KEY (tenant, queue_name, group_name),
    CHECK (mode = ANY (ARRAY['all', 'new', 'timestamp']))
) WITH (vacuum_truncate = off);
CREATE INDEX queue_subscriptions_seen ON queen.queue_subscriptions (seen_at);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.queue_subscriptions FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- Consumer groups that pop by namespace or task, with the time of their last pop.
CREATE TABLE queen.label_subscriptions (
    tenant          uuid NOT NULL DEFAULT queen.default_tenant(),
    namespace       text COLLATE "C" NOT NULL,
    task            text COLLATE "C" NOT NULL,
    group_name      text COLLATE "C" NOT NULL,
    mode            text NOT NULL,
    subscribed_at   timestamptz,
    conflation      boolean NOT NULL,
    seen_at         timestamptz NOT NULL,
    snapshot        pg_snapshot,
    snapshot_origin bigint,
    PRIMARY KEY (tenant, namespace, task, group_name),
    CHECK (mode = ANY (ARRAY['all', 'new', 'timestamp']))
) WITH (fillfactor = 70, vacuum_truncate = off);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.label_subscriptions FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- The leases on messages that are close to maxDeliveries. A row counts only while its cursor holds that lease.
CREATE TABLE queen.suspect_leases (
    group_key      bigint NOT NULL,
    partition_id   bigint NOT NULL,
    worker_id      uuid NOT NULL,
    group_id       integer NOT NULL,
    is_last_chance boolean NOT NULL,
    by_label       boolean NOT NULL,
    PRIMARY KEY (group_key, is_last_chance, partition_id, worker_id)
) WITH (vacuum_truncate = off);

-- =========================================================================================================================================
-- 3. Unordered queues and limits of groups
-- =========================================================================================================================================

-- One row for each message of an unordered queue that a group has received and not finished, with its lease, counts and last error.
CREATE TABLE queen.deliveries (
    partition_id     bigint NOT NULL,
    log_offset       bigint NOT NULL,
    started_at       timestamptz NOT NULL DEFAULT now(),
    due_at           timestamptz DEFAULT now(),
    group_id         integer NOT NULL,
    receives         integer NOT NULL DEFAULT 1,
    failures         integer NOT NULL DEFAULT 0,
    expiries         smallint NOT NULL DEFAULT 0,
    is_final         boolean NOT NULL DEFAULT false,
    lease_id         uuid,
    first_at         timestamptz,
    last_error       bytea,
    excused_attempts integer,
    is_waiting       boolean
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.2, autovacuum_vacuum_threshold = 20000,
        autovacuum_vacuum_insert_threshold = -1, autovacuum_vacuum_cost_delay = 0, toast.vacuum_truncate = off);
ALTER TABLE queen.deliveries REPLICA IDENTITY FULL;
CREATE INDEX deliveries_by_due_time ON queen.deliveries (GREATEST(group_id), GREATEST(partition_id), GREATEST(due_at));
CREATE INDEX deliveries_by_lease ON queen.deliveries (lease_id) WHERE lease_id IS NOT NULL;
CREATE INDEX deliveries_by_offset ON queen.deliveries (partition_id, group_id, log_offset);
CREATE INDEX deliveries_final ON queen.deliveries (group_id) WHERE is_final AND expiries > 0;

-- The deduplication keys of the last five minutes' sends to SQS FIFO queues.
CREATE TABLE queen.send_keys (
    partition_id bigint NOT NULL,
    log_offset   bigint NOT NULL,
    sent_at      timestamptz NOT NULL,
    message_id   uuid NOT NULL,
    queue_id     integer NOT NULL,
    key_hash     uuid NOT NULL,
    PRIMARY KEY (partition_id, log_offset)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.1);
CREATE INDEX send_keys_by_key ON queen.send_keys (queue_id, key_hash);
CREATE INDEX send_keys_by_time ON queen.send_keys (sent_at);

-- The result of each group's last scan of a queue with many partitions, which shortens its next scan.
CREATE UNLOGGED TABLE queen.scan_marks (
    group_id     integer NOT NULL,
    horizon      bigint NOT NULL,
    partitions   bigint NOT NULL,
    full_scan_at timestamptz NOT NULL,
    basis        text NOT NULL,
    pending      bigint[] NOT NULL,
    PRIMARY KEY (group_id)
) WITH (vacuum_truncate = off, toast.vacuum_truncate = off);
ALTER TABLE queen.scan_marks ALTER COLUMN pending SET STATISTICS 0;

-- The leases and the token bucket of each group whose queue has maxConcurrency or maxMessagesPerSecond.
CREATE TABLE queen.group_allowances (
    group_id             integer NOT NULL,
    tokens               double precision NOT NULL,
    refilled_at          timestamptz NOT NULL,
    partition_ids        bigint[] NOT NULL,
    lease_ids            uuid[] NOT NULL,
    held                 bigint,
    recent_held          bigint NOT NULL DEFAULT 0,
    recent_partition_ids bigint[] NOT NULL DEFAULT '{}'::bigint[],
    recent_lease_ids     uuid[] NOT NULL DEFAULT '{}'::uuid[],
    recount_at           integer NOT NULL DEFAULT 0
) WITH (vacuum_truncate = off, fillfactor = 50);
ALTER TABLE queen.group_allowances REPLICA IDENTITY FULL;
CREATE INDEX group_allowances_by_group ON queen.group_allowances (group_id);

-- =========================================================================================================================================
-- 4. Uniqueness of partitions and cursors
-- =========================================================================================================================================

-- Locks on the keys of new partitions and cursors. A transaction inserts and deletes a row, so the table stays empty.
CREATE UNLOGGED TABLE queen.key_locks (
    hash bigint NOT NULL,
    PRIMARY KEY (hash)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0);

-- =========================================================================================================================================
-- 5. Dead letters
-- =========================================================================================================================================

-- A copy of each message that a consumer group failed to process. The copy outlives the retention of the message.
CREATE TABLE queen.dead_letters (
    id                 uuid NOT NULL,
    tenant             uuid NOT NULL DEFAULT queen.default_tenant(),
    queue_id           integer NOT NULL,
    partition_id       bigint NOT NULL,
    log_offset         bigint NOT NULL,
    group_name         text COLLATE "C" NOT NULL,
    queue_name         text COLLATE "C" NOT NULL,
    partition_name     text COLLATE "C" NOT NULL,
    message_id         uuid NOT NULL,
    transaction_id     text NOT NULL,
    payload            bytea NOT NULL,
    reason             text NOT NULL,
    retry_count        integer NOT NULL,
    message_created_at timestamptz NOT NULL,
    failed_at          timestamptz NOT NULL DEFAULT now(),
    is_encrypted       boolean,
    headers            text,
    PRIMARY KEY (id)
);
CREATE INDEX dead_letters_address ON queen.dead_letters (partition_id, log_offset);
CREATE INDEX dead_letters_by_group ON queen.dead_letters (GREATEST(tenant), GREATEST(group_name), GREATEST(failed_at) DESC, GREATEST(id) DESC);
CREATE INDEX dead_letters_by_message ON queen.dead_letters (GREATEST(partition_id), GREATEST(transaction_id));
CREATE INDEX dead_letters_by_queue_group ON queen.dead_letters (GREATEST(queue_id), GREATEST(group_name), GREATEST(failed_at) DESC, GREATEST(id) DESC);
CREATE INDEX dead_letters_failed ON queen.dead_letters (tenant, failed_at DESC, id DESC);
CREATE INDEX dead_letters_queue ON queen.dead_letters (queue_id, failed_at DESC, id DESC);
CREATE TRIGGER drop_removed AFTER INSERT ON queen.dead_letters FOR EACH ROW
    EXECUTE FUNCTION queen.drop_removed_letter();
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.dead_letters FOR EACH ROW
    WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.dead_letters FOR EACH ROW
    WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();

-- Bulk operations that replay or delete many dead letters, with their filters and progress.
CREATE TABLE queen.letter_jobs (
    id                     uuid NOT NULL,
    tenant                 uuid NOT NULL,
    action                 text NOT NULL,
    queue                  text,
    group_name             text,
    since                  timestamptz,
    words                  text NOT NULL,
    causes                 text[] NOT NULL,
    letters                uuid[] NOT NULL,
    to_queue               text,
    state                  text NOT NULL DEFAULT 'counting',
    total                  bigint NOT NULL DEFAULT 0,
    done                   bigint NOT NULL DEFAULT 0,
    kept                   bigint NOT NULL DEFAULT 0,
    failed                 bigint NOT NULL DEFAULT 0,
    error                  text,
    after_at               timestamptz,
    after_id               uuid,
    in_hand                uuid[] NOT NULL DEFAULT '{}'::uuid[],
    lanes                  bigint[] NOT NULL DEFAULT '{}'::bigint[],
    holder                 uuid,
    due_at                 timestamptz DEFAULT now(),
    created_at             timestamptz NOT NULL DEFAULT now(),
    ended_at               timestamptz,
    only_failed_group      boolean NOT NULL DEFAULT false,
    started_at             timestamptz,
    partition_name         text,
    superseded             bigint NOT NULL DEFAULT 0,
    groups_depend_on_queue boolean NOT NULL DEFAULT false,
    PRIMARY KEY (id),
    CHECK (action = ANY (ARRAY['replay', 'delete'])),
    CHECK (state = ANY (ARRAY['counting', 'running', 'done', 'cancelled']))
);
CREATE INDEX letter_jobs_due ON queen.letter_jobs (due_at);
CREATE INDEX letter_jobs_ended ON queen.letter_jobs (ended_at);
CREATE INDEX letter_jobs_tenant ON queen.letter_jobs (tenant, created_at);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.letter_jobs FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- Background tasks that move the messages of an SQS dead-letter queue to other queues, with their progress.
CREATE TABLE queen.move_tasks (
    id          uuid NOT NULL,
    tenant      uuid NOT NULL,
    queue_id    integer NOT NULL,
    destination text,
    per_second  integer,
    state       text NOT NULL DEFAULT 'running',
    total       bigint NOT NULL,
    moved       bigint NOT NULL DEFAULT 0,
    error       text,
    holder      uuid,
    due_at      timestamptz DEFAULT now(),
    created_at  timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (id)
);
CREATE UNIQUE INDEX move_tasks_active ON queen.move_tasks (queue_id) WHERE due_at IS NOT NULL;
CREATE INDEX move_tasks_by_queue ON queen.move_tasks (tenant, queue_id, created_at);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.move_tasks FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- The offsets of replayed dead letters and of removed messages, which some or all consumer groups skip.
CREATE TABLE queen.group_replays (
    partition_id  bigint NOT NULL,
    log_offset    bigint NOT NULL,
    noted_at      timestamptz NOT NULL DEFAULT now(),
    check_at      timestamptz NOT NULL DEFAULT now(),
    group_name    text COLLATE "C",
    leased_to     integer[],
    lease_ids     uuid[],
    failed_group  text COLLATE "C",
    first_offset  bigint,
    is_superseded boolean,
    hidden_from   text[] COLLATE "C",
    PRIMARY KEY (partition_id, log_offset)
);
CREATE INDEX group_replays_due ON queen.group_replays (check_at);

-- =========================================================================================================================================
-- 6. Pushes from SQL
-- =========================================================================================================================================

-- The tenant of each database role that uses the SQL interface, by the role's login name.
CREATE TABLE queen.tenant_roles (
    role   name NOT NULL,
    tenant uuid NOT NULL,
    PRIMARY KEY (role)
);

-- A queue name in a staged row.
CREATE DOMAIN queen.queue_name AS text COLLATE "C"
    CONSTRAINT "a queue has 1 to 1024 bytes" CHECK (octet_length(VALUE) >= 1 AND octet_length(VALUE) <= 1024);

-- A partition name in a staged row.
CREATE DOMAIN queen.partition_name AS text COLLATE "C"
    CONSTRAINT "a partition has at most 1024 bytes" CHECK (octet_length(VALUE) <= 1024);

-- A transaction id in a staged row.
CREATE DOMAIN queen.transaction_id AS text COLLATE "C"
    CONSTRAINT "a transaction id has at most 1024 bytes" CHECK (octet_length(VALUE) <= 1024);

-- The JSON text of a staged message.
CREATE DOMAIN queen.payload AS text
    CONSTRAINT "a payload has at most 64 MiB" CHECK (octet_length(VALUE) <= 67108864);

-- Messages pushed from SQL that are not in the log yet. A broker stores them and deletes their rows in one transaction.
CREATE TABLE queen.staged_messages (
    writer         xid8 NOT NULL DEFAULT pg_current_xact_id(),
    id             bigint GENERATED ALWAYS AS IDENTITY,
    staged_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    tenant         uuid NOT NULL,
    queue          queen.queue_name NOT NULL,
    partition      queen.partition_name NOT NULL,
    transaction_id queen.transaction_id,
    payload        queen.payload NOT NULL,
    headers        text,
    PRIMARY KEY (id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0,
        toast.vacuum_truncate = off);
CREATE INDEX staged_messages_partitions ON queen.staged_messages (tenant, queue, partition);
CREATE INDEX staged_messages_writers ON queen.staged_messages (writer);
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_messages FOR EACH STATEMENT
    EXECUTE FUNCTION queen.admit_application();

-- Timers scheduled or cancelled from SQL. A broker applies the latest change of each timer to the table timers.
CREATE TABLE queen.staged_timers (
    writer         xid8 NOT NULL DEFAULT pg_current_xact_id(),
    id             bigint GENERATED ALWAYS AS IDENTITY,
    staged_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    tenant         uuid NOT NULL,
    queue          queen.queue_name NOT NULL,
    key            text COLLATE "C" NOT NULL,
    deliver_at     timestamptz,
    message_id     uuid,
    partition      queen.partition_name,
    transaction_id queen.transaction_id,
    headers        text,
    payload        text,
    is_absolute    boolean NOT NULL DEFAULT false,
    PRIMARY KEY (writer, id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0,
        toast.vacuum_truncate = off);
CREATE INDEX staged_timers_names ON queen.staged_timers (tenant, queue, key);
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_timers FOR EACH STATEMENT
    EXECUTE FUNCTION queen.admit_application();

-- The request ids with which timers were scheduled in the last ten minutes, by which a broker recognises a repeated request.
CREATE TABLE queen.timer_requests (
    request_id  uuid NOT NULL,
    timer       bigint NOT NULL,
    accepted_at timestamptz NOT NULL DEFAULT now()
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE queen.timer_requests REPLICA IDENTITY FULL;
CREATE INDEX timer_requests_by_id ON queen.timer_requests (request_id, timer);
CREATE INDEX timer_requests_by_time ON queen.timer_requests (accepted_at);

-- A recent count of each tenant's timers, which spares delayed pushes from counting them for the quota.
CREATE UNLOGGED TABLE queen.timer_counts (
    tenant     uuid NOT NULL,
    timers     bigint NOT NULL,
    id_sum     bigint NOT NULL,
    counted_at timestamptz NOT NULL,
    PRIMARY KEY (tenant)
);

-- =========================================================================================================================================
-- 7. Acks from SQL
-- =========================================================================================================================================

-- Acks made from SQL. Their cursors have already moved; a broker reads these rows to wake consumers, count the acks and encrypt their errors.
CREATE TABLE queen.staged_acks (
    writer       xid8 NOT NULL DEFAULT pg_current_xact_id(),
    id           bigint GENERATED ALWAYS AS IDENTITY (CACHE 32),
    partition_id bigint NOT NULL,
    group_id     integer NOT NULL,
    worker_id    uuid NOT NULL,
    is_over      boolean NOT NULL,
    comes_again  boolean NOT NULL,
    not_before   timestamptz,
    completed    bigint NOT NULL,
    keeps_lease  boolean NOT NULL DEFAULT false,
    last_error   bytea,
    PRIMARY KEY (writer, id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0,
        toast.vacuum_truncate = off);
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_acks FOR EACH STATEMENT
    EXECUTE FUNCTION queen.admit_application();
CREATE TRIGGER note_due AFTER DELETE ON queen.staged_acks FOR EACH ROW
    WHEN (old.not_before IS NOT NULL AND queen.is_unordered_lease(old.worker_id::text))
    EXECUTE FUNCTION queen.note_staged_due();
CREATE TRIGGER release_lease AFTER DELETE ON queen.staged_acks FOR EACH ROW
    WHEN (old.comes_again AND NOT old.is_over AND NOT old.keeps_lease AND queen.is_unordered_lease(old.worker_id::text))
    EXECUTE FUNCTION queen.release_after_staged_nack();
CREATE CONSTRAINT TRIGGER renew_lease AFTER INSERT ON queen.staged_acks DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (queen.is_paced_lease(new.worker_id))
    EXECUTE FUNCTION queen.renew_acked_lease();

-- Messages dead-lettered from SQL, each with its whole segment, until a broker unpacks it and writes the dead letter.
CREATE TABLE queen.staged_letters (
    id             uuid NOT NULL DEFAULT ("left"(queen.timer_message_id(clock_timestamp(), now())::text, 19) || "right"(gen_random_uuid()::text, 17))::uuid,
    tenant         uuid NOT NULL,
    queue_id       integer NOT NULL,
    partition_id   bigint NOT NULL,
    log_offset     bigint NOT NULL,
    group_name     text COLLATE "C" NOT NULL,
    queue_name     text COLLATE "C" NOT NULL,
    partition_name text COLLATE "C" NOT NULL,
    reason         text NOT NULL,
    retry_count    integer NOT NULL,
    base_offset    bigint NOT NULL,
    created_at     timestamptz NOT NULL,
    payload_bytes  integer NOT NULL,
    frames         bytea NOT NULL,
    PRIMARY KEY (id)
) WITH (vacuum_truncate = off, toast.vacuum_truncate = off);
ALTER TABLE queen.staged_letters ALTER COLUMN frames SET STORAGE EXTERNAL;

-- The partitions on which acks of single messages have ended a lease that covers several partitions.
CREATE TABLE queen.settled_partitions (
    lease_id     uuid NOT NULL,
    partition_id bigint NOT NULL,
    PRIMARY KEY (lease_id, partition_id)
) WITH (vacuum_truncate = off);

-- =========================================================================================================================================
-- 8. Keys, locks and timers
-- =========================================================================================================================================

-- The key-value store, which also holds locks. An expired row counts as absent until it is deleted.
CREATE TABLE queen.kv (
    tenant        uuid NOT NULL,
    ns            text COLLATE "C" NOT NULL,
    key           text COLLATE "C" NOT NULL,
    version       bigint NOT NULL,
    expires_at    timestamptz,
    updated_at    timestamptz NOT NULL,
    value         text NOT NULL,
    row_id        bigint NOT NULL DEFAULT nextval('queen.row_ids'::regclass),
    expiry_set_at timestamptz
) WITH (fillfactor = 85, vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE queen.kv REPLICA IDENTITY FULL;
CREATE INDEX kv_by_key ON queen.kv (tenant, ns, key, row_id) WITH (deduplicate_items=off);
CREATE INDEX kv_expiry ON queen.kv (expires_at) WHERE expires_at IS NOT NULL;
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.kv FOR EACH ROW
    WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.kv FOR EACH ROW
    WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.kv REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT
    WHEN (current_setting('queen.locks_names', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.reject_duplicate_names();

-- The versions of keys, which are also the fencing tokens of locks.
CREATE SEQUENCE queen.kv_versions;

-- Messages to be pushed later. The transaction that stores a timer's message deletes the row, or sets its next due time.
CREATE TABLE queen.timers (
    tenant         uuid NOT NULL,
    queue          text COLLATE "C" NOT NULL,
    key            text COLLATE "C" NOT NULL,
    partition      text COLLATE "C" NOT NULL,
    fire_at        timestamptz NOT NULL,
    deliver_at     timestamptz NOT NULL,
    created_at     timestamptz NOT NULL,
    updated_at     timestamptz NOT NULL,
    message_id     uuid NOT NULL,
    attempts       integer NOT NULL DEFAULT 0,
    is_zstd        boolean NOT NULL,
    is_encrypted   boolean NOT NULL,
    txn            text NOT NULL,
    producer_sub   text,
    last_error     text,
    repeat         text,
    payload        bytea NOT NULL,
    came_encrypted boolean NOT NULL DEFAULT false,
    headers        text,
    deduplicates   boolean NOT NULL DEFAULT false,
    row_id         bigint NOT NULL DEFAULT nextval('queen.row_ids'::regclass),
    fired_at       timestamptz,
    is_absolute    boolean NOT NULL DEFAULT false
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE queen.timers REPLICA IDENTITY FULL;
CREATE INDEX timers_by_key ON queen.timers (tenant, queue, key, row_id) WITH (deduplicate_items=off);
CREATE INDEX timers_due ON queen.timers (fire_at);
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.timers FOR EACH ROW
    WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.timers FOR EACH ROW
    WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.timers REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT
    WHEN (current_setting('queen.locks_names', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.reject_duplicate_names();

-- Numbers the rows of kv, timers and stream_shards, so that a re-created row sorts after the deleted ones in its index.
CREATE SEQUENCE queen.row_ids;

-- Hints that all rows of a key, timer or stream shard up to a row_id are deleted, so that lookups can skip them.
CREATE UNLOGGED TABLE queen.deleted_names (
    row_id bigint NOT NULL,
    tenant uuid NOT NULL,
    kind   text COLLATE "C" NOT NULL,
    scope  text COLLATE "C" NOT NULL,
    key    text COLLATE "C" NOT NULL,
    PRIMARY KEY (tenant, kind, scope, key, row_id)
) WITH (vacuum_truncate = off);

-- =========================================================================================================================================
-- 9. Streams
-- =========================================================================================================================================

-- The registered stream queries. A reset gives a query a new state_id, which detaches its old state.
CREATE TABLE queen.stream_queries (
    id             uuid NOT NULL,
    tenant         uuid NOT NULL,
    state_id       bigint GENERATED ALWAYS AS IDENTITY,
    created_at     timestamptz NOT NULL DEFAULT now(),
    name           text COLLATE "C" NOT NULL,
    source_queue   text COLLATE "C" NOT NULL,
    sink_queue     text COLLATE "C",
    consumer_group text COLLATE "C" NOT NULL,
    config_hash    text NOT NULL,
    PRIMARY KEY (id),
    UNIQUE (tenant, name)
);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.stream_queries FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- The state of stream queries: one row per query, partition and key.
CREATE TABLE queen.stream_state (
    partition_id bigint NOT NULL,
    state_id     bigint NOT NULL,
    updated_at   timestamptz NOT NULL,
    window_end   double precision,
    bytes        integer NOT NULL,
    is_encrypted boolean NOT NULL,
    key          text COLLATE "C" NOT NULL,
    value        text NOT NULL,
    generation   bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (partition_id, state_id, generation, key)
) WITH (fillfactor = 80, vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05, toast.vacuum_truncate = off);

-- The key count and size of each shard, which is the state of one query for one partition.
CREATE TABLE queen.stream_shards (
    partition_id bigint NOT NULL,
    state_id     bigint NOT NULL,
    wire_id      uuid NOT NULL,
    keys         bigint NOT NULL,
    bytes        bigint NOT NULL,
    updated_at   timestamptz NOT NULL,
    generation   bigint NOT NULL DEFAULT 0,
    changes      bigint NOT NULL DEFAULT 0,
    row_id       bigint NOT NULL DEFAULT nextval('queen.row_ids'::regclass)
) WITH (fillfactor = 80, vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE queen.stream_shards REPLICA IDENTITY FULL;
CREATE INDEX stream_shards_by_key ON queen.stream_shards (partition_id, state_id, row_id) WITH (deduplicate_items=off);
CREATE INDEX stream_shards_by_state ON queen.stream_shards (GREATEST(state_id), GREATEST(wire_id));
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.stream_shards FOR EACH ROW
    EXECUTE FUNCTION queen.fence_shard();

-- The state ids of reset or deleted queries, whose rows the brokers are still deleting.
CREATE TABLE queen.stream_removals (
    state_id   bigint NOT NULL,
    dropped_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (state_id)
);

-- =========================================================================================================================================
-- 10. Retention
-- =========================================================================================================================================

-- The earliest time at which each queue can have expired segments (kind 0) or expired hashes (kind 1).
CREATE TABLE queen.retention_queues (
    queue_id integer NOT NULL,
    kind     smallint NOT NULL,
    check_at timestamptz NOT NULL,
    PRIMARY KEY (queue_id, kind),
    CHECK (kind = ANY (ARRAY[0, 1]))
) WITH (vacuum_truncate = off);
CREATE INDEX retention_queues_due ON queen.retention_queues (kind, check_at);

-- Lists of a queue's partitions by the age of their oldest segment (kind 0) or hash (kind 1), so retention needs no scan.
CREATE TABLE queen.log_age_lists (
    id            bigint GENERATED ALWAYS AS IDENTITY,
    oldest_at     timestamptz NOT NULL,
    queue_id      integer NOT NULL,
    kind          smallint NOT NULL,
    partition_ids bigint[] NOT NULL,
    PRIMARY KEY (kind, queue_id, oldest_at, id),
    CHECK (kind = ANY (ARRAY[0, 1]))
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05, autovacuum_vacuum_threshold = 2000,
        autovacuum_analyze_scale_factor = 0.9);
ALTER TABLE queen.log_age_lists ALTER COLUMN partition_ids SET STATISTICS 0;

-- The estimated size of each queue that has maxStoredBytes.
CREATE TABLE queen.queue_usage (
    queue_id        integer NOT NULL,
    accepted_bytes  bigint NOT NULL DEFAULT 0,
    accepted_before bigint NOT NULL DEFAULT 0,
    measured_bytes  bigint NOT NULL DEFAULT 0,
    measured_at     timestamptz NOT NULL DEFAULT '-infinity'::timestamptz,
    counts_from     timestamptz NOT NULL DEFAULT now() + '00:00:04'::interval,
    timers          bigint NOT NULL DEFAULT 0,
    changes         bigint,
    finished        bigint,
    PRIMARY KEY (queue_id)
) WITH (vacuum_truncate = off, fillfactor = 50);

-- Bytes that were pushed from SQL to such a queue, until a broker adds them to queue_usage.
CREATE UNLOGGED TABLE queen.queue_intake (
    queue_id integer NOT NULL,
    bytes    bigint NOT NULL
) WITH (vacuum_truncate = off);
ALTER TABLE queen.queue_intake REPLICA IDENTITY FULL;

-- When each group of a queue with groupExpirySeconds was last used.
CREATE TABLE queen.group_uses (
    group_id       integer NOT NULL,
    expiry_seconds integer NOT NULL,
    used_at        timestamptz NOT NULL DEFAULT now(),
    checked_at     timestamptz NOT NULL DEFAULT '-infinity'::timestamptz,
    PRIMARY KEY (group_id)
) WITH (vacuum_truncate = off, fillfactor = 50);

-- Queues whose retention options have changed, so that their postponed or kept partitions need a new check.
CREATE TABLE queen.retention_rechecks (
    queue_id     integer NOT NULL,
    queued_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    after_at     timestamptz NOT NULL DEFAULT '-infinity'::timestamptz,
    after_id     bigint NOT NULL DEFAULT 0,
    release_from text COLLATE "C",
    until_id     bigint,
    PRIMARY KEY (queue_id)
) WITH (vacuum_truncate = off);
CREATE INDEX retention_rechecks_next ON queen.retention_rechecks (queued_at);

-- Partitions that were left without segments, and are candidates for deletion.
CREATE TABLE queen.empty_partitions (
    partition_id bigint NOT NULL,
    look_at      timestamptz NOT NULL,
    PRIMARY KEY (partition_id)
) WITH (vacuum_truncate = off, autovacuum_analyze_scale_factor = 0.9);
CREATE INDEX empty_partitions_due ON queen.empty_partitions (look_at);

-- A record of the data that retention has deleted, per step and queue.
CREATE TABLE queen.retention_history (
    at           timestamptz NOT NULL DEFAULT clock_timestamp(),
    messages     bigint NOT NULL,
    partition_id bigint,
    queue_id     integer NOT NULL,
    partitions   integer NOT NULL,
    tenant       uuid NOT NULL,
    kind         text COLLATE "C" NOT NULL
) WITH (vacuum_truncate = off);
ALTER TABLE queen.retention_history REPLICA IDENTITY FULL;
CREATE INDEX retention_history_at ON queen.retention_history (at);

-- =========================================================================================================================================
-- 11. Erasure
-- =========================================================================================================================================

-- The cutoff and progress of each erasure of a message, partition or queue. A finished row makes spools drop older messages.
CREATE TABLE queen.erasures (
    id           uuid NOT NULL,
    tenant       uuid NOT NULL,
    queue        text COLLATE "C" NOT NULL,
    partition    text COLLATE "C",
    txn          text,
    erased_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    snapshot     pg_snapshot NOT NULL DEFAULT pg_current_snapshot(),
    origin       bigint DEFAULT queen.xid_origin(),
    phase        text NOT NULL DEFAULT 'sources',
    after        text COLLATE "C",
    pending      bigint[] NOT NULL DEFAULT '{}'::bigint[],
    stepped_at   timestamptz DEFAULT clock_timestamp(),
    partitions   bigint NOT NULL DEFAULT 0,
    messages     bigint NOT NULL DEFAULT 0,
    dead_letters bigint NOT NULL DEFAULT 0,
    timers       bigint NOT NULL DEFAULT 0,
    partition_id bigint,
    log_end      bigint,
    hashes       bytea[],
    history_from timestamptz,
    PRIMARY KEY (id),
    CHECK (phase = ANY (ARRAY['sources', 'log', 'done', 'message', 'removed']))
) WITH (vacuum_truncate = off);
CREATE INDEX erasures_by_history ON queen.erasures (history_from) WHERE history_from IS NOT NULL;
CREATE INDEX erasures_by_name ON queen.erasures (tenant, queue, partition, erased_at);
CREATE INDEX erasures_by_phase ON queen.erasures (phase, erased_at);

-- =========================================================================================================================================
-- 12. Brokers and their spools
-- =========================================================================================================================================

-- The brokers that use this database, with their last heartbeat and version.
CREATE UNLOGGED TABLE queen.brokers (
    id               uuid NOT NULL,
    name             text NOT NULL,
    last_seen        timestamptz NOT NULL,
    version          text,
    uses_reported_at timestamptz,
    serving_since    timestamptz,
    schema_version   bigint,
    PRIMARY KEY (id)
);

-- The peer notifications of the last few seconds, from which a broker reads those that it has missed.
CREATE UNLOGGED TABLE queen.broker_words (
    broker_id uuid NOT NULL,
    number    bigint NOT NULL,
    payload   text NOT NULL,
    said_at   timestamptz NOT NULL DEFAULT statement_timestamp(),
    PRIMARY KEY (broker_id, number)
);
CREATE INDEX broker_words_said ON queen.broker_words (said_at);

-- Each broker's waiting pops, recent pops and recent late acks, by consumer group.
CREATE UNLOGGED TABLE queen.consumer_reports (
    broker_id uuid NOT NULL,
    group_ids integer[] NOT NULL,
    waiting   bigint[] NOT NULL,
    late_acks bigint[] NOT NULL,
    pop_keys  bigint[],
    PRIMARY KEY (broker_id)
) WITH (vacuum_truncate = off);

-- Settings that all brokers share, such as the maintenance modes and the switches for keys and timers.
CREATE TABLE queen.system_state (
    key        text COLLATE "C" NOT NULL,
    value      jsonb NOT NULL,
    updated_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (key)
);

-- Expiring locks for background tasks that run on one broker at a time, such as retention.
CREATE TABLE queen.loop_leases (
    name       text COLLATE "C" NOT NULL,
    holder     uuid NOT NULL,
    held_until timestamptz NOT NULL,
    walked_at  timestamptz,
    walk_after bigint,
    PRIMARY KEY (name)
);

-- The start time and progress of periodic statistics tasks, so that only one broker runs each cycle.
CREATE TABLE queen.turns (
    name     text NOT NULL,
    taken_at timestamptz NOT NULL,
    reached  integer NOT NULL DEFAULT 0,
    PRIMARY KEY (name)
);

-- The disk spools that may hold messages for this database. A row stays unless its broker stops with an empty spool.
CREATE TABLE queen.spools (
    id          uuid NOT NULL,
    broker_id   uuid NOT NULL,
    broker_name text NOT NULL,
    directory   text NOT NULL,
    confirmed   uuid[] NOT NULL DEFAULT '{}'::uuid[],
    pending     bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (id)
);

-- The spools that hold messages or whose broker is absent, each with the latest time at which it can have tried a commit.
CREATE TABLE queen.undrained_spools (
    spool         uuid NOT NULL,
    written_until timestamptz NOT NULL,
    needed_at     timestamptz NOT NULL,
    PRIMARY KEY (spool)
) WITH (vacuum_truncate = off);

-- The expired rows of log_txns by which such a spool can recognize a message that it has already stored.
CREATE TABLE queen.spool_hashes (
    partition_id bigint NOT NULL,
    base_offset  bigint NOT NULL,
    created_at   timestamptz NOT NULL,
    hashes       bytea NOT NULL,
    shifted_by   smallint,
    PRIMARY KEY (partition_id, base_offset)
) WITH (vacuum_truncate = off);
CREATE INDEX spool_hashes_by_age ON queen.spool_hashes (created_at);

-- How far each spool file has been stored, per partition name, so that no message is stored twice after a crash.
CREATE TABLE queen.spool_positions (
    spool     uuid NOT NULL,
    tenant    uuid NOT NULL DEFAULT queen.default_tenant(),
    queue     text COLLATE "C" NOT NULL,
    partition text COLLATE "C" NOT NULL,
    position  bigint NOT NULL,
    PRIMARY KEY (spool, tenant, queue, partition)
);

-- The predecessor of spool_positions, by partition id. Brokers only read it, for the spool files that release 0.1 has left.
CREATE TABLE queen.spool_marks (
    spool        uuid NOT NULL,
    partition_id bigint NOT NULL,
    position     bigint NOT NULL,
    PRIMARY KEY (spool, partition_id)
);

-- =========================================================================================================================================
-- 13. The database's clock
-- =========================================================================================================================================

-- The latest reading of the database's clock, its recent steps, and an operator's request to repair stored times.
CREATE TABLE queen.clock (
    one            boolean NOT NULL DEFAULT true,
    seen_at        timestamptz NOT NULL,
    back_from      timestamptz,
    back_to        timestamptz,
    repair_at      timestamptz,
    repairs        bigint NOT NULL DEFAULT 0,
    ahead_seconds  bigint NOT NULL DEFAULT 0,
    stepped_at     timestamptz,
    trusted_to     timestamptz,
    first_in_doubt xid8 NOT NULL DEFAULT '0'::xid8,
    PRIMARY KEY (one),
    CHECK (one)
);
CREATE TRIGGER note_correction BEFORE UPDATE ON queen.clock FOR EACH ROW
    EXECUTE FUNCTION queen.note_clock_correction();

-- Transaction ids with their times, recorded from a step back until the clock has caught up.
CREATE TABLE queen.clock_marks (
    writer xid8 NOT NULL,
    at     timestamptz NOT NULL,
    PRIMARY KEY (writer)
);

-- The steps forward of a clock that was behind. Retention does not add them to the age of the rows that were written meanwhile.
CREATE TABLE queen.clock_corrections (
    seen_at      timestamptz NOT NULL,
    corrected_at timestamptz NOT NULL,
    seconds      double precision NOT NULL,
    first_writer xid8 NOT NULL,
    writer       xid8 NOT NULL DEFAULT pg_current_xact_id(),
    PRIMARY KEY (seen_at)
);
CREATE INDEX clock_corrections_by_time ON queen.clock_corrections (corrected_at);

-- =========================================================================================================================================
-- 14. Tenants and their limits
-- =========================================================================================================================================

-- A tenant's limits on rates, storage, queues and long polls. NULL means that the brokers' default applies.
CREATE TABLE queen.tenant_limits (
    tenant              uuid NOT NULL,
    requests_per_second bigint,
    messages_per_second bigint,
    stored_bytes        bigint,
    queues              bigint,
    parked_pops         bigint,
    PRIMARY KEY (tenant),
    CHECK (messages_per_second > 0),
    CHECK (parked_pops > 0),
    CHECK (queues > 0),
    CHECK (requests_per_second > 0),
    CHECK (stored_bytes > 0)
);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.tenant_limits FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- A tenant's quota for keys, timers and stream queries. NULL means no limit.
CREATE TABLE queen.kv_quota (
    tenant              uuid NOT NULL,
    max_rows            bigint,
    max_bytes           bigint,
    max_timers          bigint,
    max_horizon_seconds bigint,
    max_queries         bigint,
    PRIMARY KEY (tenant),
    CHECK (max_bytes >= 0),
    CHECK (max_horizon_seconds >= 0),
    CHECK (max_queries >= 0),
    CHECK (max_rows >= 0),
    CHECK (max_timers >= 0)
);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.kv_quota FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- Administrative requests, with their caller and response status. Rows with is_cell concern all tenants.
CREATE TABLE queen.audit_trail (
    tenant  uuid NOT NULL,
    is_cell boolean NOT NULL,
    id      uuid NOT NULL,
    at      timestamptz NOT NULL,
    status  integer NOT NULL,
    broker  text NOT NULL,
    subject text,
    action  text NOT NULL,
    request text NOT NULL,
    details text NOT NULL,
    PRIMARY KEY (tenant, is_cell, id)
);

-- =========================================================================================================================================
-- 15. Imports and tenant moves
-- =========================================================================================================================================

-- The progress of each import. Its rows belong to a temporary tenant id until its last transaction publishes them.
CREATE TABLE queen.imports (
    id         uuid NOT NULL,
    tenant     uuid NOT NULL,
    source     text COLLATE "C" NOT NULL,
    header     text NOT NULL,
    queue      text,
    lines      bigint NOT NULL,
    checksum   bigint NOT NULL,
    counts     text NOT NULL DEFAULT '{}',
    bytes      bigint NOT NULL DEFAULT 0,
    queue_ids  integer[],
    changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (id),
    UNIQUE (tenant, source)
);

-- The uploaded parts of a chunk that is too large for one request.
CREATE TABLE queen.import_parts (
    owner     uuid NOT NULL,
    upload    bigint NOT NULL,
    number    integer NOT NULL,
    stored_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    bytes     bytea NOT NULL,
    PRIMARY KEY (owner, upload, number)
);

-- Imported rows for staged_messages and staged_timers, kept here until the import is complete.
CREATE TABLE queen.import_staged (
    owner          uuid NOT NULL,
    id             bigint GENERATED ALWAYS AS IDENTITY,
    queue          queen.queue_name NOT NULL,
    key            text,
    deliver_at     timestamptz,
    message_id     uuid,
    partition      queen.partition_name,
    transaction_id queen.transaction_id,
    headers        text,
    payload        text,
    delayed_at     timestamptz,
    PRIMARY KEY (owner, id)
);

-- The tenants that are being imported or moved, or have moved away. A tenant without a row is served normally.
CREATE TABLE queen.tenant_states (
    tenant           uuid NOT NULL,
    state            text NOT NULL,
    move_id          uuid NOT NULL,
    hold_id          uuid,
    peer             text,
    peer_name        text,
    sealed           boolean NOT NULL DEFAULT false,
    purged           boolean NOT NULL DEFAULT false,
    was_moved        boolean NOT NULL DEFAULT false,
    changed_at       timestamptz NOT NULL DEFAULT clock_timestamp(),
    expires_at       timestamptz,
    previous_move_id uuid,
    own_limits       jsonb,
    own_quota        jsonb,
    PRIMARY KEY (tenant),
    CHECK ((expires_at IS NOT NULL) = (state = ANY (ARRAY['draining', 'held']))),
    CHECK (state = ANY (ARRAY['importing', 'discarded', 'draining', 'held', 'switching', 'moved']))
);
CREATE INDEX tenant_states_with_rows ON queen.tenant_states (tenant) WHERE NOT purged;
CREATE TRIGGER note_fence BEFORE INSERT ON queen.tenant_states FOR EACH ROW
    WHEN (new.peer IS NOT NULL)
    EXECUTE FUNCTION queen.note_fence();

-- The moves that have activated a tenant in this database. An interrupted move reads here whether it got that far.
CREATE TABLE queen.tenant_arrivals (
    move_id    uuid NOT NULL,
    tenant     uuid NOT NULL,
    arrived_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (move_id)
);

-- The id of the last transaction that began a move. Unlike a row, a sequence's value is visible to older snapshots.
CREATE SEQUENCE queen.last_fence;

-- =========================================================================================================================================
-- 16. Statistics, traces and message history
-- =========================================================================================================================================

-- Totals per queue, which listings read instead of the log. Only release 0.8.0 writes held and deliverable_since.
CREATE TABLE queen.stats (
    queue_id          integer NOT NULL,
    partitions        bigint NOT NULL,
    appended          bigint NOT NULL,
    evicted           bigint NOT NULL,
    pending           bigint NOT NULL,
    processing        bigint NOT NULL,
    leases            bigint NOT NULL,
    leased_partitions bigint NOT NULL,
    consumed          bigint NOT NULL,
    dead_letters      bigint NOT NULL,
    oldest_pending_at timestamptz,
    last_write_at     timestamptz,
    computed_at       timestamptz NOT NULL,
    segments          bigint NOT NULL DEFAULT 0,
    segment_messages  bigint NOT NULL DEFAULT 0,
    retained_bytes    bigint NOT NULL DEFAULT 0,
    bytes_appended    bigint NOT NULL DEFAULT 0,
    bytes_evicted     bigint NOT NULL DEFAULT 0,
    recent_messages   double precision NOT NULL DEFAULT 0,
    recent_seconds    double precision NOT NULL DEFAULT 0,
    check_at          timestamptz,
    held              bigint NOT NULL DEFAULT 0,
    deliverable_since timestamptz,
    PRIMARY KEY (queue_id)
) WITH (fillfactor = 70, vacuum_truncate = off);
CREATE INDEX stats_dead_letters ON queen.stats (queue_id) INCLUDE (dead_letters) WHERE dead_letters > 0;
CREATE INDEX stats_large ON queen.stats (retained_bytes) WHERE retained_bytes >= 1048576;
CREATE INDEX stats_most_pending ON queen.stats (pending DESC) WHERE pending > 0;
CREATE INDEX stats_oldest_pending ON queen.stats (oldest_pending_at) WHERE pending > 0;

-- The backlog of each group at its last census: messages, partitions by state, the times of the oldest, and the slowest partitions.
CREATE TABLE queen.group_stats (
    group_id           integer NOT NULL,
    counted_at         timestamptz NOT NULL,
    cursors            bigint NOT NULL,
    lagging            bigint NOT NULL,
    ready              bigint NOT NULL,
    leased             bigint NOT NULL,
    waiting            bigint NOT NULL,
    limited            bigint NOT NULL,
    paused             bigint NOT NULL,
    stuck              bigint NOT NULL,
    retrying           bigint NOT NULL,
    full_partitions    bigint NOT NULL,
    lag                bigint NOT NULL,
    deliverable        bigint NOT NULL,
    running            bigint NOT NULL,
    paused_lag         bigint NOT NULL,
    leased_backlog     bigint NOT NULL,
    waiting_jobs       bigint NOT NULL,
    leases             bigint NOT NULL,
    holders            bigint NOT NULL,
    slow_batch         bigint NOT NULL,
    skipped            bigint NOT NULL,
    has_consumed       boolean NOT NULL,
    is_put_off         boolean NOT NULL,
    delivered_at       timestamptz,
    oldest_at          timestamptz,
    deliverable_at     timestamptz,
    waiting_at         timestamptz,
    waiting_job_at     timestamptz,
    released_at        timestamptz,
    oldest_job         jsonb,
    oldest_paused      jsonb,
    reusable           jsonb,
    oldest_partitions  bigint[],
    slowest_partitions bigint[],
    PRIMARY KEY (group_id)
) WITH (fillfactor = 50, vacuum_truncate = off, toast.vacuum_truncate = off);

-- When each queue is counted next, what that costs, and which of its partitions and jobs the count may skip.
CREATE UNLOGGED TABLE queen.censuses (
    queue_id     integer NOT NULL,
    changes      bigint NOT NULL DEFAULT 0,
    edits        bigint NOT NULL DEFAULT 0,
    cost         bigint NOT NULL DEFAULT 0,
    is_deferred  boolean NOT NULL DEFAULT false,
    due_at       timestamptz,
    counted_at   timestamptz,
    basis        text,
    horizon      bigint,
    unfinished   bigint[],
    full_pass_at timestamptz,
    reuse_until  timestamptz,
    reuse_after  timestamptz,
    reused_jobs  bigint,
    rests_until  timestamptz,
    PRIMARY KEY (queue_id)
) WITH (fillfactor = 70, vacuum_truncate = off, toast.vacuum_truncate = off);
ALTER TABLE queen.censuses ALTER COLUMN unfinished SET STATISTICS 0;
ALTER TABLE queen.censuses ALTER COLUMN unfinished SET STORAGE EXTERNAL;
CREATE INDEX censuses_due ON queen.censuses (due_at) WHERE due_at IS NOT NULL;

-- The current problems, each with the check that found it. stats.check_at schedules the checks of backlogs.
CREATE TABLE queen.problems (
    id          uuid NOT NULL,
    source      text COLLATE "C" NOT NULL,
    kind        text COLLATE "C" NOT NULL,
    is_critical boolean NOT NULL,
    tenant      uuid,
    queue       text COLLATE "C",
    group_name  text COLLATE "C",
    since       timestamptz NOT NULL,
    title       text NOT NULL,
    found       text NOT NULL,
    remedy      text NOT NULL,
    command     text NOT NULL,
    amount      bigint NOT NULL,
    unit        text NOT NULL,
    PRIMARY KEY (id)
) WITH (vacuum_truncate = off, fillfactor = 70);
CREATE INDEX problems_by_queue ON queen.problems (tenant, queue);

-- Recent counts of messages that expired before they were consumed, with the retention period at that time.
CREATE TABLE queen.unread_expiries (
    queue_id   integer NOT NULL,
    messages   bigint NOT NULL,
    seconds    bigint NOT NULL,
    first_at   timestamptz NOT NULL DEFAULT now(),
    last_at    timestamptz NOT NULL DEFAULT now(),
    is_counted boolean NOT NULL DEFAULT false
) WITH (vacuum_truncate = off);
ALTER TABLE queen.unread_expiries REPLICA IDENTITY FULL;

-- Operation counts per minute, queue and broker. Queue 0 adds up the queues that have no row of their own.
CREATE TABLE queen.queue_minutes (
    bucket             timestamptz NOT NULL,
    queue_id           integer NOT NULL,
    broker             text COLLATE "C" NOT NULL,
    push_requests      bigint NOT NULL DEFAULT 0,
    push_messages      bigint NOT NULL DEFAULT 0,
    pop_messages       bigint NOT NULL DEFAULT 0,
    pop_empty          bigint NOT NULL DEFAULT 0,
    ack_requests       bigint NOT NULL DEFAULT 0,
    ack_success        bigint NOT NULL DEFAULT 0,
    ack_failed         bigint NOT NULL DEFAULT 0,
    transactions       bigint NOT NULL DEFAULT 0,
    conflated          bigint NOT NULL DEFAULT 0,
    partitions_created bigint NOT NULL DEFAULT 0,
    partitions_deleted bigint NOT NULL DEFAULT 0,
    lag_count          bigint NOT NULL DEFAULT 0,
    lag_ms_sum         bigint NOT NULL DEFAULT 0,
    lag_ms_max         bigint NOT NULL DEFAULT 0,
    parked_sum         bigint NOT NULL DEFAULT 0,
    parked_samples     bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (bucket, queue_id, broker)
) WITH (vacuum_truncate = off);

-- Deliveries and acks per minute for the busiest consumer groups. Group 0 adds up the others.
CREATE TABLE queen.group_minutes (
    bucket       timestamptz NOT NULL,
    group_id     integer NOT NULL,
    pop_messages bigint NOT NULL DEFAULT 0,
    ack_success  bigint NOT NULL DEFAULT 0,
    ack_failed   bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (bucket, group_id)
) WITH (vacuum_truncate = off);

-- Pending messages, sampled every minute for the queues with the largest backlogs. Group 0 is the whole queue.
CREATE TABLE queen.lag_minutes (
    bucket   timestamptz NOT NULL,
    queue_id integer NOT NULL,
    group_id integer NOT NULL,
    lag      bigint NOT NULL,
    PRIMARY KEY (bucket, queue_id, group_id)
) WITH (vacuum_truncate = off);

-- The resource use and operation counts of each broker per minute.
CREATE TABLE queen.broker_minutes (
    bucket          timestamptz NOT NULL,
    broker          text COLLATE "C" NOT NULL,
    pid             integer NOT NULL,
    cpu_user        bigint NOT NULL,
    cpu_system      bigint NOT NULL,
    rss_bytes       bigint NOT NULL,
    pool_size       bigint NOT NULL,
    pool_idle       bigint NOT NULL,
    pool_active     bigint NOT NULL,
    uptime_seconds  bigint NOT NULL,
    loop_lag_count  bigint NOT NULL,
    loop_lag_us_sum bigint NOT NULL,
    loop_lag_us_max bigint NOT NULL,
    waiting_max     bigint NOT NULL,
    push_requests   bigint NOT NULL,
    push_messages   bigint NOT NULL,
    pop_requests    bigint NOT NULL,
    pop_messages    bigint NOT NULL,
    ack_requests    bigint NOT NULL,
    ack_success     bigint NOT NULL,
    ack_failed      bigint NOT NULL,
    transactions    bigint NOT NULL,
    dead_letters    bigint NOT NULL,
    db_errors       bigint NOT NULL,
    lag_count       bigint NOT NULL,
    lag_ms_sum      bigint NOT NULL,
    lag_ms_max      bigint NOT NULL,
    last_write      bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (bucket, broker)
) WITH (vacuum_truncate = off);

-- A single row with the operation counts of all brokers since the installation.
CREATE TABLE queen.lifetime (
    one           boolean NOT NULL DEFAULT true,
    push_requests bigint NOT NULL DEFAULT 0,
    push_messages bigint NOT NULL DEFAULT 0,
    pop_requests  bigint NOT NULL DEFAULT 0,
    pop_messages  bigint NOT NULL DEFAULT 0,
    ack_requests  bigint NOT NULL DEFAULT 0,
    ack_success   bigint NOT NULL DEFAULT 0,
    ack_failed    bigint NOT NULL DEFAULT 0,
    transactions  bigint NOT NULL DEFAULT 0,
    dead_letters  bigint NOT NULL DEFAULT 0,
    db_errors     bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (one),
    CHECK (one)
) WITH (fillfactor = 50);

-- Events that applications record about a message. A trace outlives its message and its queue.
CREATE TABLE queen.traces (
    id             uuid NOT NULL,
    tenant         uuid NOT NULL DEFAULT queen.default_tenant(),
    partition      uuid NOT NULL,
    partition_id   bigint,
    transaction_id text COLLATE "C" NOT NULL,
    group_name     text COLLATE "C" NOT NULL,
    event_type     text NOT NULL,
    worker_id      text NOT NULL,
    data           json NOT NULL,
    created_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    names          text[] NOT NULL DEFAULT '{}'::text[],
    PRIMARY KEY (id)
);
CREATE INDEX traces_address ON queen.traces (partition, transaction_id, created_at, id);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.traces FOR EACH ROW
    EXECUTE FUNCTION queen.fence_row();

-- The names of deleted partitions that have traces, so that an erasure still finds those.
CREATE TABLE queen.former_partitions (
    wire_id   uuid NOT NULL,
    tenant    uuid NOT NULL,
    queue     text COLLATE "C" NOT NULL,
    partition text COLLATE "C" NOT NULL,
    PRIMARY KEY (wire_id)
);
CREATE INDEX former_partitions_by_name ON queen.former_partitions (tenant, queue, partition);

-- One row for each name of each trace, for listing traces by name.
CREATE TABLE queen.trace_names (
    tenant         uuid NOT NULL DEFAULT queen.default_tenant(),
    name           text COLLATE "C" NOT NULL,
    created_at     timestamptz NOT NULL,
    trace_id       uuid NOT NULL,
    transaction_id text COLLATE "C" NOT NULL,
    PRIMARY KEY (tenant, name, created_at, trace_id)
);
CREATE INDEX trace_names_by_message ON queen.trace_names (GREATEST(tenant), GREATEST(md5(name)), GREATEST(md5(transaction_id)));

-- The number of traces and messages per trace name.
CREATE TABLE queen.trace_totals (
    tenant        uuid NOT NULL DEFAULT queen.default_tenant(),
    name          text COLLATE "C" NOT NULL,
    trace_count   bigint NOT NULL,
    message_count bigint NOT NULL,
    last_seen     timestamptz NOT NULL,
    PRIMARY KEY (tenant, name)
) WITH (fillfactor = 70);

-- The deliveries and acks of each message, for queues that have message history turned on.
CREATE TABLE queen.message_events (
    partition_id bigint NOT NULL,
    hash         bytea NOT NULL,
    at           timestamptz NOT NULL,
    expires_at   timestamptz NOT NULL,
    kind         text NOT NULL,
    group_name   text NOT NULL,
    lease        uuid,
    actor        text,
    broker       text NOT NULL,
    reason       text
);
ALTER TABLE queen.message_events REPLICA IDENTITY FULL;
CREATE INDEX message_events_expiry ON queen.message_events (expires_at);
CREATE INDEX message_events_message ON queen.message_events (partition_id, hash, at);

-- =========================================================================================================================================
-- 17. Ids and migrations
-- =========================================================================================================================================

-- The migrations that have been applied, with their checksums. The table's comment holds the checksum of the functions.
CREATE TABLE queen.migrations (
    version        bigint NOT NULL,
    description    text NOT NULL,
    installed_on   timestamptz NOT NULL DEFAULT now(),
    success        boolean NOT NULL,
    checksum       bytea NOT NULL,
    execution_time bigint NOT NULL,
    PRIMARY KEY (version)
);

-- A single row with the random tag and secret from which this database's public ids are derived.
CREATE TABLE queen.meta (
    one        boolean NOT NULL DEFAULT true,
    id_tag     bigint NOT NULL,
    id_secret  bigint NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (one),
    CHECK (one)
);
