-- The current schema of a Regent database, grouped by subject. It omits privileges, and is meant for reading: only the migrations
-- can create a database. Applications may call the functions under "SQL interface". Everything else is internal and can change.
--
-- The tables log_partitions, log_consumers, kv and timers have no unique indexes, because those are slow beside a long transaction.
-- Locks and the trigger reject_duplicate_keys keep their rows unique. An upgraded database keeps the old unique indexes until
-- all older brokers have stopped (src/store/database/migrate/key_indexes.rs).
--
-- Generated from a migrated database and docs/schema/descriptions.ini. Do not edit; run `make docs`.
--
--  1. Queues and the log
--  2. Consumer groups, cursors and leases
--  3. Unordered queues and limits of groups
--  4. Uniqueness of partitions and cursors
--  5. Dead letters
--  6. SQL interface
--  7. Pushes from SQL: internals
--  8. Acks from SQL: internals
--  9. Keys, locks and timers
-- 10. Streams
-- 11. Retention
-- 12. Erasure
-- 13. Brokers and their spools
-- 14. The database's clock
-- 15. Tenants and their limits
-- 16. Imports and tenant moves
-- 17. Statistics, traces and message history
-- 18. Ids, hashes and migrations

-- =========================================================================================================================================
-- 1. Queues and the log
-- =========================================================================================================================================

-- One row per queue, with its tenant, labels and options.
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
    PRIMARY KEY (id),
    UNIQUE (tenant, name)
);
CREATE INDEX queues_by_namespace ON queen.queues (tenant, namespace, task) WHERE namespace IS NOT NULL;
CREATE INDEX queues_by_task ON queen.queues (tenant, task) WHERE task IS NOT NULL;
CREATE INDEX queues_expiring_groups ON queen.queues (group_expiry_seconds) WHERE group_expiry_seconds > 0;
CREATE INDEX queues_expiring_letters ON queen.queues (dead_letter_retention_seconds) WHERE dead_letter_retention_seconds > 0;
CREATE INDEX queues_history ON queen.queues (history_seconds) WHERE history_seconds IS NOT NULL;
CREATE INDEX queues_labelled ON queen.queues (labelled_by);
CREATE INDEX queues_size_limited ON queen.queues (max_stored_bytes) WHERE max_stored_bytes > 0;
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
       OR old.retention_sink_hold_max_seconds IS DISTINCT FROM new.retention_sink_hold_max_seconds)
    EXECUTE FUNCTION queen.note_queue_windows();
CREATE TRIGGER queues_windows_new AFTER INSERT ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.note_queue_windows();
CREATE TRIGGER record_deletion AFTER DELETE ON queen.queues FOR EACH ROW
    EXECUTE FUNCTION queen.record_queue_deletion();

-- One row per partition, with its range of offsets. Every push updates this row to assign the next offsets.
CREATE TABLE queen.log_partitions (
    id            bigint GENERATED ALWAYS AS IDENTITY,
    last_offset   bigint NOT NULL DEFAULT -1,
    log_start     bigint NOT NULL DEFAULT 0,
    txns_start    bigint NOT NULL DEFAULT 0,
    last_write_at timestamptz NOT NULL DEFAULT now(),
    created_at    timestamptz DEFAULT now(),
    queue_id      integer NOT NULL,
    name          text COLLATE "C" NOT NULL,
    last_id       uuid
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0,
        fillfactor = 95);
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
        toast.vacuum_truncate = off, toast.autovacuum_vacuum_scale_factor = 0.1, toast.autovacuum_vacuum_insert_scale_factor = 0.3);
ALTER TABLE queen.log_segments ALTER COLUMN frames SET STORAGE EXTERNAL;

-- A 16-byte hash of each message's transaction id, in offset order. Deduplication and acks find messages by these hashes.
CREATE TABLE queen.log_txns (
    partition_id bigint NOT NULL,
    base_offset  bigint NOT NULL,
    created_at   timestamptz NOT NULL,
    hashes       bytea NOT NULL,
    dated        boolean NOT NULL DEFAULT false,
    PRIMARY KEY (partition_id, base_offset),
    CHECK ((octet_length(hashes) % 16) = 0)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.1, autovacuum_vacuum_insert_scale_factor = 0.3, toast_tuple_target = 8160,
        toast.vacuum_truncate = off, toast.autovacuum_vacuum_scale_factor = 0.1, toast.autovacuum_vacuum_insert_scale_factor = 0.3);
ALTER TABLE queen.log_txns ALTER COLUMN hashes SET STORAGE EXTERNAL;

-- The latest deletion of each queue name, so that spooled or staged messages cannot re-create a deleted queue.
CREATE TABLE queen.deleted_queues (
    tenant     uuid NOT NULL,
    name       text COLLATE "C" NOT NULL,
    deleted_at timestamptz NOT NULL,
    snapshot   pg_snapshot NOT NULL,
    PRIMARY KEY (tenant, name)
);
CREATE INDEX deleted_queues_age ON queen.deleted_queues (deleted_at);

-- Trigger: records a deletion in deleted_queues, and removes up to ten entries that are older than a year.
CREATE FUNCTION queen.record_queue_deletion()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    INSERT INTO queen.deleted_queues (tenant, name, deleted_at, snapshot)
    VALUES (OLD.tenant, OLD.name, clock_timestamp(), pg_current_snapshot())
    ON CONFLICT (tenant, name) DO UPDATE SET deleted_at = excluded.deleted_at, snapshot = excluded.snapshot;
    DELETE FROM queen.deleted_queues WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.deleted_queues WHERE deleted_at < now() - interval '1 year'
        ORDER BY deleted_at LIMIT 10 FOR UPDATE SKIP LOCKED));
    RETURN NULL;
END $$;

-- Deleted queues and consumer groups whose remaining rows the brokers are still deleting in batches.
CREATE TABLE queen.removals (
    id       bigint GENERATED ALWAYS AS IDENTITY,
    queue_id integer NOT NULL,
    group_id integer,
    after    text COLLATE "C",
    PRIMARY KEY (id)
);

-- =========================================================================================================================================
-- 2. Consumer groups, cursors and leases
-- =========================================================================================================================================

-- One row per consumer group and queue, with the subscription mode that decides where the group starts.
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
    PRIMARY KEY (id),
    UNIQUE (queue_id, name),
    CHECK (mode = ANY (ARRAY['all', 'new', 'timestamp']))
);
CREATE INDEX consumer_groups_name ON queen.consumer_groups (name, queue_id);
CREATE INDEX consumer_groups_registered ON queen.consumer_groups ((queue_id + 0)) WHERE mode IS NOT NULL;
CREATE TRIGGER delete_allowance AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.delete_allowance();
CREATE TRIGGER fence BEFORE INSERT OR DELETE ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.fence_group();
CREATE TRIGGER fence_changed BEFORE UPDATE ON queen.consumer_groups FOR EACH ROW
    WHEN (old.fenced = new.fenced)
    EXECUTE FUNCTION queen.fence_group();

-- The cursors: a group's last completed offset in one partition, with its current lease and its retry state.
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
    next_due          timestamptz
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0,
        fillfactor = 80);
ALTER TABLE queen.log_consumers REPLICA IDENTITY FULL;
CREATE INDEX log_consumers_by_key ON queen.log_consumers (partition_id, group_id) WITH (deduplicate_items=off);
CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.log_consumers REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT
    WHEN (current_setting('queen.locks_keys', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.reject_duplicate_keys();

-- The partitions of each lease that covers several. A lease on one partition needs no row, because its id encodes the partition.
CREATE TABLE queen.leases (
    id            uuid NOT NULL,
    partition_ids bigint[] NOT NULL,
    expires_at    timestamptz NOT NULL,
    PRIMARY KEY (id)
);
ALTER TABLE queen.leases ALTER COLUMN partition_ids SET STATISTICS 0;
CREATE TRIGGER leases_purged AFTER DELETE ON queen.leases REFERENCING OLD TABLE AS purged FOR EACH STATEMENT
    EXECUTE FUNCTION queen.purge_settled_partitions();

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

-- Trigger: moves the groups that were waiting for a new queue from queue_subscriptions to consumer_groups.
CREATE FUNCTION queen.register_waiting_groups()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(hashtext('queen.subscriptions'));
    WITH s AS (DELETE FROM queen.queue_subscriptions WHERE tenant = NEW.tenant AND queue_name = NEW.name RETURNING *)
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at, conflation, conflation_open, subscription_snapshot)
    SELECT NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at ELSE NEW.created_at - interval '1 minute' END,
        clock_timestamp(), coalesce(s.conflation, false), s.conflation IS NULL,
        queen.subscription_snapshot(NEW.tenant, NEW.name, NEW.namespace, NEW.task, s.group_name)
    FROM s ON CONFLICT (queue_id, name) DO NOTHING;
    RETURN NULL;
END $$;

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

-- Trigger: registers on a new or relabelled queue the groups that have popped its labels in the last ten minutes.
CREATE FUNCTION queen.register_label_groups()
    RETURNS trigger
    LANGUAGE plpgsql
AS $$
BEGIN
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, snapshot, registered_at, conflation, subscription_snapshot)
    SELECT DISTINCT ON (s.group_name) NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at
             WHEN TG_OP = 'INSERT' THEN NEW.created_at - interval '1 minute' ELSE clock_timestamp() END,
        CASE WHEN TG_OP = 'UPDATE' THEN pg_current_snapshot() END, clock_timestamp(), s.conflation,
        CASE WHEN TG_OP = 'INSERT' THEN queen.subscription_snapshot(NEW.tenant, NEW.name, NEW.namespace, NEW.task, s.group_name) END
    FROM (VALUES (NEW.namespace, ''), ('', NEW.task), (NEW.namespace, NEW.task)) AS label (namespace, task)
    JOIN queen.label_subscriptions s
      ON s.tenant = NEW.tenant AND s.namespace = label.namespace AND s.task = label.task
    WHERE s.seen_at > clock_timestamp() - interval '10 minutes'
      AND (SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id = NEW.id AND g.name = s.group_name) IS NULL
    ORDER BY s.group_name, s.seen_at
    ON CONFLICT (queue_id, name) DO NOTHING;
    RETURN NULL;
END $$;

-- Returns the snapshot of a group's earliest subscription that covers a new queue.
CREATE FUNCTION queen.subscription_snapshot(owner uuid, queue_key text, namespace_key text, task_key text, group_key text)
    RETURNS pg_snapshot
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    -- A subscription without a usable snapshot may be the earliest, so the group then skips nothing.
    RETURN (
        SELECT seen FROM (
            SELECT mode, snapshot, snapshot_origin FROM queen.queue_subscriptions
            WHERE tenant = owner AND queue_name = queue_key AND group_name = group_key
            UNION ALL
            SELECT s.* FROM (VALUES (namespace_key, ''), ('', task_key), (namespace_key, task_key)) AS label (namespace, task), LATERAL (
                SELECT mode, snapshot, snapshot_origin FROM queen.label_subscriptions
                WHERE tenant = owner AND namespace = label.namespace AND task = label.task AND group_name = group_key OFFSET 0) s) s,
            LATERAL (SELECT CASE WHEN mode = 'new' AND snapshot_origin = queen.xid_origin() THEN snapshot END AS seen OFFSET 0) usable
        ORDER BY pg_snapshot_xmax(seen) NULLS FIRST, (SELECT count(*) FROM pg_snapshot_xip(seen)) DESC LIMIT 1);
END $$;

-- Returns the snapshot for a group in mode new, after a short wait for transactions that are committing staged messages.
CREATE FUNCTION queen.registration_snapshot(queue_ids integer[])
    RETURNS pg_snapshot
    LANGUAGE plpgsql
    SET lock_timeout TO '500ms'
AS $$
DECLARE
    give_up_at constant timestamptz := clock_timestamp() + interval '500 milliseconds';
    bucket int;
BEGIN
    -- With the lock, a transaction that stores staged messages either is in the snapshot or sees the new group.
    -- Queues share 64 locks, because a group can register on thousands of queues at once.
    FOR bucket IN
        SELECT DISTINCT u.id % 64 FROM unnest(queue_ids) AS u (id),
            LATERAL (SELECT tenant, name FROM queen.queues WHERE id = u.id OFFSET 0) q,
            LATERAL (SELECT FROM queen.staged_messages WHERE tenant = q.tenant AND queue = q.name LIMIT 1) s
        ORDER BY 1
    LOOP
        PERFORM pg_advisory_xact_lock(1380404590, bucket);
        EXIT WHEN clock_timestamp() > give_up_at;
    END LOOP;
    RETURN (SELECT pg_current_snapshot());
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    RETURN (SELECT pg_current_snapshot());
END $$;

-- Moves the cursors of groups in mode new past the staged messages that were committed before the groups registered.
CREATE FUNCTION queen.skip_staged(queue_ids integer[], partition_ids bigint[], offsets bigint[], writers xid8[])
    RETURNS void
    LANGUAGE plpgsql
    SET lock_timeout TO '500ms'
AS $$
DECLARE
    run record;
    address tid;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404590, bucket) FROM (SELECT DISTINCT unnest(queue_ids) % 64 AS bucket ORDER BY 1) b;
    -- A run is the first messages of a partition, up to the first one that was committed after the group registered.
    -- Groups times partitions can be millions, which would never finish. Groups beyond the two limits receive the messages.
    FOR run IN
        WITH runs AS MATERIALIZED (
            SELECT g.id AS group_id, r.* FROM (
                SELECT queue_id, array_agg(partition_id) AS ids, array_agg(at) AS ats, array_agg(writer) AS xids,
                    (array_agg(writer ORDER BY writer))[1] AS oldest
                FROM unnest(queue_ids, partition_ids, offsets, writers) AS u (queue_id, partition_id, at, writer) GROUP BY 1) q,
            LATERAL (
                SELECT id, coalesce(snapshot, subscription_snapshot) AS seen FROM queen.consumer_groups
                WHERE queue_id + 0 = q.queue_id AND mode = 'new' AND seeks IS NULL AND NOT fenced
                  AND pg_snapshot_xmax(coalesce(snapshot, subscription_snapshot)) > q.oldest
                  AND snapshot_origin = (SELECT queen.xid_origin())
                LIMIT 500000 / cardinality(offsets) FOR KEY SHARE SKIP LOCKED) g,
            LATERAL (
                SELECT partition_id, min(at) AS first,
                    coalesce(min(at) FILTER (WHERE NOT pg_visible_in_snapshot(writer, g.seen)) - 1, max(at)) AS last
                FROM unnest(q.ids, q.ats, q.xids) AS m (partition_id, at, writer)
                GROUP BY 1 HAVING max(at) - min(at) + 1 = count(*)) r
            WHERE first <= last LIMIT 10000)
        SELECT *, (partition_id, group_id) IN (
            SELECT k.* FROM (SELECT array_agg(partition_id) AS ids, array_agg(group_id) AS groups FROM runs) a,
                queen.lock_cursor_keys(a.ids, a.groups) k) AS has_cursor
        FROM runs ORDER BY partition_id, group_id
    LOOP
        IF NOT run.has_cursor THEN
            -- A partition that this transaction is about to create has no row yet.
            INSERT INTO queen.log_consumers (partition_id, group_id, committed)
            SELECT run.partition_id, g.id, run.last FROM queen.consumer_groups g
            WHERE g.id = run.group_id AND g.seeks IS NULL AND run.first - 1 = coalesce((
                SELECT queen.last_skipped(p.id, p.log_start, p.last_offset, queen.start_time(g.subscribed_at, g.registered_at),
                                          g.snapshot, g.snapshot_origin)
                FROM queen.log_partitions p WHERE p.id BETWEEN run.partition_id AND run.partition_id ORDER BY p.id DESC LIMIT 1), -1)
            ON CONFLICT DO NOTHING;
            CONTINUE;
        END IF;
        -- Only a cursor that is directly before the run can move without passing a message that the group must receive.
        SELECT ctid INTO address FROM queen.log_consumers
        WHERE partition_id = run.partition_id AND group_id BETWEEN run.group_id AND run.group_id
          AND greatest(handed_out, committed) = run.first - 1 AND worker_id IS NULL
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        -- A seek may have put the cursor there since the groups were read.
        CONTINUE WHEN address IS NULL OR (SELECT seeks IS NOT NULL FROM queen.consumer_groups WHERE id = run.group_id);
        -- On an unordered queue, earlier messages may be unfinished. `committed` then passes the run later, and counts it as consumed.
        UPDATE queen.log_consumers SET committed = CASE WHEN committed = run.first - 1 THEN run.last ELSE committed END,
            handed_out = CASE WHEN handed_out IS NOT NULL THEN run.last END, total_consumed = coalesce(total_consumed, committed + 1)
        WHERE ctid = address;
    END LOOP;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    -- Other pushes share this transaction. Delivering the messages is better than delaying those.
    RETURN;
END $$;

-- Returns a group's start time, which is moved back if the group registered while the clock was ahead.
CREATE FUNCTION queen.start_time(subscribed_at timestamptz, registered_at timestamptz)
    RETURNS timestamptz
    LANGUAGE sql
    STABLE
AS $$
    SELECT CASE WHEN registered_at > statement_timestamp() + interval '5 seconds' AND subscribed_at <= registered_at
        THEN least(subscribed_at, statement_timestamp() - interval '1 minute') ELSE subscribed_at END
$$;

-- Identifies this database's sequence of transaction ids, so that a snapshot from a restored dump is recognized.
CREATE FUNCTION queen.xid_origin()
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    server bigint := 0;
BEGIN
    -- Two restores into new servers can assign the same table and transaction ids, so the server counts too.
    IF has_function_privilege('pg_catalog.pg_control_system()', 'EXECUTE') THEN
        server := (SELECT system_identifier FROM pg_catalog.pg_control_system());
    END IF;
    RETURN server # (SELECT tableoid::bigint << 32 | xmin::text::bigint FROM queen.meta WHERE one);
END $$;

-- The form of last_skipped that older brokers call.
CREATE FUNCTION queen.last_skipped(partition bigint, log_start bigint, last_offset bigint, since timestamptz, seen pg_snapshot)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    skipped bigint := log_start - 1;
    ahead   bigint := last_offset + 1;
    look_at bigint := last_offset;
    segment record;
BEGIN
    WHILE skipped + 1 < ahead LOOP
        SELECT s.base_offset AS first, s.base_offset + s.message_count - 1 AS last, s.created_at < since
            AND (seen IS NULL OR s.created_at < since - interval '1 minute' OR pg_visible_in_snapshot(s.writer, seen)) AS is_skipped
        INTO segment FROM queen.log_segments s
        WHERE s.partition_id = partition AND s.base_offset <= look_at ORDER BY s.base_offset DESC LIMIT 1;
        IF NOT FOUND THEN
            RETURN skipped;
        ELSIF NOT segment.is_skipped THEN
            ahead := segment.first;
        ELSIF look_at = last_offset THEN
            RETURN segment.last;
        ELSE
            skipped := greatest(segment.last, look_at);
        END IF;
        look_at := skipped + (ahead - skipped) / 2;
    END LOOP;
    RETURN skipped;
END $$;

-- Finds by binary search the last offset of a partition that precedes a group's start time or registration.
CREATE FUNCTION queen.last_skipped(partition bigint, log_start bigint, last_offset bigint, since timestamptz, seen pg_snapshot, origin bigint)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    skipped bigint := log_start - 1;
    ahead   bigint := last_offset + 1;
    look_at bigint := last_offset;
    segment record;
BEGIN
    WHILE skipped + 1 < ahead LOOP
        SELECT s.base_offset AS first, s.base_offset + s.message_count - 1 AS last,
            CASE WHEN seen IS NULL THEN s.created_at < since
                 WHEN s.created_at < since - interval '1 minute' THEN true
                 WHEN NOT pg_visible_in_snapshot(s.writer, seen) THEN false
                 ELSE s.created_at < since OR origin IS NOT DISTINCT FROM queen.xid_origin() END AS is_skipped
        INTO segment FROM queen.log_segments s
        WHERE s.partition_id = partition AND s.base_offset <= look_at ORDER BY s.base_offset DESC LIMIT 1;
        IF NOT FOUND THEN
            RETURN skipped;
        ELSIF NOT segment.is_skipped THEN
            ahead := segment.first;
        ELSIF look_at = last_offset THEN
            RETURN segment.last;
        ELSE
            skipped := greatest(segment.last, look_at);
        END IF;
        look_at := skipped + (ahead - skipped) / 2;
    END LOOP;
    RETURN skipped;
END $$;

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

-- Returns a hash of a group's tenant and name, which is the same on all queues.
CREATE FUNCTION queen.group_key(group_id integer)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    RETURN (SELECT hashtextextended((SELECT q.tenant FROM queen.queues q WHERE q.id = g.queue_id)::text || g.name, 0)
            FROM queen.consumer_groups g WHERE g.id = group_id);
END $$;

-- Whether the lease in a row of suspect_leases is live.
CREATE FUNCTION queen.is_suspect_leased(lease queen.suspect_leases, writer xid)
    RETURNS boolean
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    RETURN (writer = pg_current_xact_id_if_assigned()::xid OR (
        SELECT c.worker_id = lease.worker_id AND c.lease_expires_at > statement_timestamp() FROM queen.log_consumers c
        WHERE c.partition_id = lease.partition_id AND c.group_id BETWEEN lease.group_id AND lease.group_id
        ORDER BY c.group_id DESC LIMIT 1)) IS TRUE;
END $$;

-- Whether a message that is close to maxDeliveries must wait for the lease on another one.
CREATE FUNCTION queen.is_suspect_blocked(group_id integer, is_last_chance boolean, by_label boolean)
    RETURNS boolean
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    wanted bigint := queen.group_key(group_id);
BEGIN
    RETURN EXISTS (
        SELECT FROM queen.suspect_leases s
        WHERE s.group_key = wanted AND s.is_last_chance >= (NOT is_suspect_blocked.is_last_chance)
          AND (s.group_id = is_suspect_blocked.group_id OR s.by_label OR is_suspect_blocked.by_label)
          AND queen.is_suspect_leased(s, s.xmin));
END $$;

-- Records a new lease in suspect_leases, or returns false if the lease must not be taken.
CREATE FUNCTION queen.admit_suspect(group_id integer, partition_id bigint, lease_id uuid, is_last_chance boolean, by_label boolean)
    RETURNS boolean
    LANGUAGE plpgsql
AS $$
DECLARE
    wanted bigint := queen.group_key(group_id);
BEGIN
    IF pg_try_advisory_xact_lock(wanted) IS NOT TRUE THEN
        RETURN false;
    END IF;
    -- These statements take their snapshots after the lock, so they see every earlier admission.
    DELETE FROM queen.suspect_leases WHERE ctid = ANY (ARRAY(
        SELECT s.ctid FROM queen.suspect_leases s WHERE s.group_key = wanted AND NOT queen.is_suspect_leased(s, s.xmin)
        FOR UPDATE SKIP LOCKED));
    INSERT INTO queen.suspect_leases
    SELECT wanted, partition_id, lease_id, group_id, is_last_chance, by_label
    WHERE NOT queen.is_suspect_blocked(group_id, is_last_chance, by_label) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END $$;

-- Returns the id of the group that holds a lease on a partition, or NULL. It avoids reading old row versions.
CREATE FUNCTION queen.leased_group(partition_id bigint, lease_id uuid)
    RETURNS integer
    LANGUAGE plpgsql
    STABLE STRICT
AS $$
DECLARE
    highest int := 2147483647;
    candidate record;
BEGIN
    LOOP
        SELECT c.group_id, c.worker_id INTO candidate FROM queen.log_consumers c
        WHERE c.partition_id = leased_group.partition_id AND c.group_id <= highest ORDER BY c.group_id DESC LIMIT 1;
        IF NOT FOUND OR candidate.worker_id = lease_id THEN
            RETURN candidate.group_id;
        END IF;
        highest := candidate.group_id - 1;
    END LOOP;
END $$;

-- =========================================================================================================================================
-- 3. Unordered queues and limits of groups
-- =========================================================================================================================================

-- One row for each message of an unordered queue that a group has received and not finished, with its lease and counts.
CREATE TABLE queen.deliveries (
    partition_id bigint NOT NULL,
    log_offset   bigint NOT NULL,
    started_at   timestamptz NOT NULL DEFAULT now(),
    due_at       timestamptz DEFAULT now(),
    group_id     integer NOT NULL,
    receives     integer NOT NULL DEFAULT 1,
    failures     integer NOT NULL DEFAULT 0,
    expiries     smallint NOT NULL DEFAULT 0,
    is_final     boolean NOT NULL DEFAULT false,
    lease_id     uuid,
    first_at     timestamptz
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.2, autovacuum_vacuum_threshold = 20000,
        autovacuum_vacuum_insert_threshold = -1, autovacuum_vacuum_cost_delay = 0);
ALTER TABLE queen.deliveries REPLICA IDENTITY FULL;
CREATE INDEX deliveries_by_due ON queen.deliveries (group_id, partition_id, due_at) WHERE due_at IS NOT NULL;
CREATE INDEX deliveries_by_lease ON queen.deliveries (lease_id) WHERE lease_id IS NOT NULL;
CREATE INDEX deliveries_by_offset ON queen.deliveries (partition_id, group_id, log_offset);
CREATE INDEX deliveries_final ON queen.deliveries (group_id) WHERE is_final AND expiries > 0;

-- Leases due and new messages of an unordered queue to many pops of one group.
CREATE FUNCTION queen.take_messages(queue integer, reader integer, partitions bigint[], reaper uuid, leases uuid[], seconds double precision[], wanted integer[], widths integer[], shares integer[], is_empty boolean[])
    RETURNS TABLE(kind text, partition bigint, partition_name text, pop integer, first bigint, last bigint, attempt integer, wait double precision)
    LANGUAGE plpgsql
AS $$
DECLARE
    pops constant int := cardinality(leases);
    options record;
    c record;
    p record;
    d record;
    at timestamptz;
    due timestamptz;
    horizon timestamptz;
    visible_at timestamptz;
    handed bigint;
    visible bigint;
    floor bigint;
    demand bigint;
    got int[];
    owners int[];
    final_pops int[] := '{}';
    amount int;
    postponed int;
    is_suspect boolean;
    is_last_chance boolean;
    prefers_new boolean;
    holds_lock boolean := false;
BEGIN
    -- The change back to `ordered: true` holds this lock from its search for deliveries until it commits.
    IF NOT pg_try_advisory_xact_lock_shared(1380404567, queue) THEN
        kind := 'visited';
        wait := 0.02;
        FOREACH partition IN ARRAY partitions LOOP
            RETURN NEXT;
        END LOOP;
        RETURN;
    END IF;
    SELECT q.max_deliveries, q.delayed_processing INTO options
    FROM queen.consumer_groups g, LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE g.id = reader AND g.queue_id + 0 = queue AND NOT q.ordered AND (NOT g.fenced OR queen.check_queue(queue))
        AND set_config('lock_timeout', '500ms', true) <> '';
    IF NOT FOUND THEN
        kind := 'stale';
        RETURN NEXT;
        RETURN;
    END IF;
    FOREACH partition IN ARRAY partitions LOOP
        demand := 0;
        FOR n IN 1..pops LOOP
            demand := demand + wanted[n];
        END LOOP;
        EXIT WHEN demand = 0;
        kind := 'visited';
        last := 0;
        wait := NULL;

        SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
        -- Waiting cannot deadlock while no other cursor is locked. An application may lock an ordered lease for a long time.
        IF NOT FOUND AND NOT holds_lock THEN
            SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
                AND worker_id IS NULL ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        END IF;
        holds_lock := holds_lock OR FOUND;
        at := clock_timestamp();
        SELECT name, queue_id, last_offset, log_start INTO p FROM queen.log_partitions WHERE id BETWEEN partition AND partition
        ORDER BY id DESC LIMIT 1;
        IF p.queue_id IS DISTINCT FROM queue OR c.ctid IS NULL OR c.worker_id IS NOT NULL AND c.lease_expires_at > at THEN
            IF p.queue_id = queue THEN
                PERFORM FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
                ORDER BY group_id DESC LIMIT 1;
                kind := CASE WHEN FOUND THEN 'visited' ELSE 'no_cursor' END;
                wait := coalesce(date_part('epoch', c.lease_expires_at - at), 0.02);
            END IF;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := p.name;
        handed := greatest(c.handed_out, c.committed, p.log_start - 1);
        due := c.next_due;
        got := array_fill(0, ARRAY[pops]);

        -- Messages that were delivered while the queue was ordered keep their counts, and the first one its retry delay.
        IF c.handed_out IS NULL AND c.attempt_end > handed THEN
            INSERT INTO queen.deliveries (partition_id, group_id, log_offset, started_at, due_at, receives, failures)
            SELECT partition, reader, o, at, greatest(at, CASE WHEN o = c.committed + 1 THEN c.not_before END), coalesce(c.attempts, 1),
                   CASE WHEN o = c.committed + 1 THEN c.batch_retry_count ELSE 0 END
            FROM generate_series(handed + 1, least(c.attempt_end, p.last_offset, handed + 10000)) o;
            handed := least(c.attempt_end, p.last_offset, handed + 10000);
            due := at;
        END IF;

        IF due <= at THEN
            -- Retention may have deleted many more messages than the loop below reads.
            IF c.committed + 1 < p.log_start THEN
                DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
                    SELECT ctid FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > c.committed
                        AND log_offset < p.log_start AND coalesce(due_at, at) <= at LIMIT 10000 FOR UPDATE SKIP LOCKED));
            END IF;
            postponed := 0;
            -- Messages that keep coming back must not starve new ones, which therefore go first in half of the calls.
            prefers_new := handed < p.last_offset AND random() < 0.5;
            FOR d IN
                SELECT *, count(*) OVER () AS total FROM (
                    SELECT ctid AS address, log_offset, due_at, receives, is_final,
                           least(expiries + (lease_id IS NOT NULL)::int, 1000) AS expiries
                    FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN due AND at
                    ORDER BY due_at LIMIT least(demand, 10000) + 16 FOR UPDATE SKIP LOCKED) due_rows
                ORDER BY due_at, log_offset
            LOOP
                IF d.log_offset < p.log_start THEN
                    DELETE FROM queen.deliveries WHERE ctid = d.address;
                    CONTINUE;
                ELSIF d.is_final AND options.max_deliveries BETWEEN 1 AND d.expiries THEN
                    UPDATE queen.deliveries SET lease_id = reaper, started_at = at, due_at = at + interval '10 seconds'
                    WHERE ctid = d.address;
                    kind := 'exhausted';
                    RETURN NEXT;
                    CONTINUE;
                END IF;
                CONTINUE WHEN prefers_new AND d.receives > 4;
                -- The last two deliveries are made alone, so that a crash of the consumer counts against no other message.
                is_suspect := options.max_deliveries > 0 AND d.expiries >= greatest(options.max_deliveries - 2, 1);
                is_last_chance := is_suspect AND d.expiries >= options.max_deliveries - 1;
                pop := NULL;
                FOR n IN 1..pops LOOP
                    IF wanted[n] > 0 AND got[n] * shares[n] < d.total + p.last_offset - handed AND (is_empty[n] OR NOT is_suspect) THEN
                        pop := n;
                        EXIT;
                    END IF;
                END LOOP;
                CONTINUE WHEN pop IS NULL;
                -- One process may run many pops, so a group has only one last chance at a time.
                IF is_last_chance THEN
                    amount := (NOT pg_try_advisory_xact_lock(1380404565, reader))::int;
                    IF amount > 0 OR EXISTS (SELECT FROM queen.deliveries WHERE group_id = reader AND is_final AND expiries > 0
                                             AND lease_id <> reaper AND coalesce(due_at, at) > at) THEN
                        postponed := postponed + 1;
                        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, expiries = d.expiries, started_at = at,
                            due_at = at + postponed * interval '100 milliseconds' WHERE ctid = d.address;
                        CONTINUE;
                    END IF;
                END IF;
                attempt := least(d.receives + 1, 2e9);
                UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
                    receives = attempt, expiries = d.expiries, is_final = is_last_chance WHERE ctid = d.address;
                wanted[pop] := CASE WHEN is_suspect THEN 0 ELSE wanted[pop] - 1 END;
                got[pop] := got[pop] + 1;
                is_empty[pop] := false;
                kind := CASE WHEN is_suspect THEN 'alone' ELSE 'leased' END;
                first := d.log_offset;
                last := d.log_offset;
                RETURN NEXT;
            END LOOP;
            -- Finished messages leave dead index entries up to one lease duration ahead, so a busy cursor looks only a second
            -- ahead. A quiet one looks further each time.
            horizon := at + greatest(at - c.handed_at, interval '1 second');
            due := coalesce((SELECT due_at FROM queen.deliveries WHERE group_id = reader AND partition_id = partition
                             AND due_at BETWEEN due AND horizon ORDER BY due_at LIMIT 1), horizon);
        END IF;

        visible := p.last_offset;
        visible_at := NULL;
        IF options.delayed_processing > 0 AND handed < visible THEN
            -- A commit time in the future comes from a wrong clock, and holds nothing back.
            SELECT greatest(base_offset - 1, handed) AS visible, created_at INTO d FROM queen.log_segments
            WHERE partition_id = partition AND base_offset <= handed + demand + 1
                AND base_offset >= (SELECT max(base_offset) FROM queen.log_segments WHERE partition_id = partition AND base_offset <= handed + 1)
                AND created_at BETWEEN at - make_interval(secs => options.delayed_processing)
                    AND at + make_interval(secs => greatest(options.delayed_processing, 10))
            ORDER BY base_offset LIMIT 1;
            visible := least(d.visible, visible);
            visible_at := d.created_at + make_interval(secs => options.delayed_processing);
        END IF;

        floor := coalesce(queen.finished_to(partition, reader, c.committed, CASE WHEN due IS NOT NULL THEN handed END), handed);
        IF floor = handed THEN
            due := NULL;
        END IF;
        owners := '{}';
        attempt := 1;
        last := handed;
        FOR n IN 1..pops LOOP
            amount := least(wanted[n], visible - last, (visible - handed + shares[n] - 1) / shares[n]);
            IF amount > 0 THEN
                pop := n;
                first := last + 1;
                last := last + amount;
                kind := 'leased';
                -- With a limit of 1, the first delivery is the last if the pop gets no other message.
                IF options.max_deliveries = 1 AND amount = 1 AND is_empty[n] THEN
                    kind := 'alone';
                    wanted[n] := 1;
                    final_pops := final_pops || n;
                END IF;
                RETURN NEXT;
                owners := owners || array_fill(n, ARRAY[amount]);
                wanted[n] := wanted[n] - amount;
                is_empty[n] := false;
                due := least(due, at + make_interval(secs => seconds[n]));
            END IF;
            IF amount > 0 OR got[n] > 0 THEN
                widths[n] := widths[n] - 1;
                wanted[n] := CASE WHEN widths[n] > 0 THEN wanted[n] ELSE 0 END;
            END IF;
        END LOOP;
        IF last > handed THEN
            INSERT INTO queen.deliveries (partition_id, group_id, log_offset, lease_id, started_at, due_at, is_final)
            SELECT partition, reader, handed + nth, leases[n], at, at + make_interval(secs => seconds[n]), n = ANY (final_pops)
            FROM unnest(owners) WITH ORDINALITY AS o (n, nth);
        END IF;
        IF last > handed OR floor > c.committed OR due IS DISTINCT FROM c.next_due THEN
            UPDATE queen.log_consumers SET committed = floor, total_consumed = total_consumed + (floor - committed), next_due = due,
                handed_out = nullif(last, floor),
                handed_at = CASE WHEN last > handed THEN at WHEN last > floor THEN coalesce(handed_at, at) END,
                worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, batch_retry_count = 0,
                attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL
            WHERE ctid = c.ctid;
        END IF;

        kind := 'visited';
        last := greatest(visible - last, 0);
        wait := date_part('epoch', least(due, visible_at) - at);
        IF due <= at THEN
            -- A due row that an application has locked cannot be delivered, and must not cause a busy loop.
            PERFORM FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN due AND at
            ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED;
            last := last + FOUND::int;
            wait := 0.25;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Returns the offset up to which a group has finished all messages of an unordered partition.
CREATE FUNCTION queen.finished_to(partition bigint, reader integer, committed bigint, handed_out bigint)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE STRICT
AS $$
BEGIN
    RETURN coalesce((SELECT log_offset - 1 FROM queen.deliveries WHERE partition_id = partition AND group_id = reader
                     AND log_offset > committed ORDER BY log_offset LIMIT 1), handed_out);
END $$;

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

-- The commit time of the message at an offset.
CREATE FUNCTION queen.stored_at(partition bigint, log_offset bigint)
    RETURNS timestamptz
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    RETURN (SELECT created_at FROM queen.log_segments WHERE partition_id = partition AND base_offset <= log_offset
            ORDER BY base_offset DESC LIMIT 1);
END $$;

-- The last offset of a range whose message has reached a given age.
CREATE FUNCTION queen.last_older_than(partition bigint, low bigint, high bigint, at timestamptz, seconds integer)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    -- Usually even the first message is too young.
    probe bigint := low + 1;
BEGIN
    WHILE low < high LOOP
        IF queen.stored_at(partition, probe) > at - make_interval(secs => seconds) THEN
            high := probe - 1;
        ELSE
            low := probe;
        END IF;
        probe := (low + high + 1) / 2;
    END LOOP;
    RETURN low;
END $$;

-- The last offset of a range that delayedProcessing no longer holds back.
CREATE FUNCTION queen.last_undelayed(partition bigint, low bigint, high bigint, at timestamptz, delay integer)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    IF delay <= 0 OR low >= high THEN
        RETURN greatest(low, high);
    END IF;
    low := queen.last_older_than(partition, low, high, at, delay);
    RETURN CASE WHEN queen.stored_at(partition, low + 1) > at + make_interval(secs => greatest(delay, 10)) THEN high ELSE low END;
END $$;

-- Sorts partitions into the order in which receives serve them.
CREATE FUNCTION queen.receive_order(reader integer, candidates bigint[], others bigint[], in_order boolean, retention integer, OUT partitions bigint[], OUT without_cursor bigint[])
    RETURNS record
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
BEGIN
    SELECT coalesce(array_agg(id ORDER BY greatest(served_at, arrived_at), arrived_at, id), '{}'),
           coalesce(array_agg(id) FILTER (WHERE committed IS NULL), '{}')
    INTO partitions, without_cursor FROM (
        SELECT u.id, c.committed, CASE WHEN in_order AND c.handed_at <= at THEN c.handed_at END AS served_at,
               least(at, coalesce((SELECT sent_at FROM queen.send_keys WHERE partition_id = u.id AND log_offset = oldest.log_offset),
                                  queen.stored_at(u.id, oldest.log_offset))) AS arrived_at
        FROM (SELECT unnest(candidates) UNION SELECT unnest(others)) u (id)
        LEFT JOIN LATERAL (SELECT last_offset, log_start FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id
                           ORDER BY id DESC LIMIT 1) p ON true
        LEFT JOIN LATERAL (SELECT committed, handed_out, handed_at, next_due FROM queen.log_consumers
                           WHERE partition_id = u.id AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) c ON true
        LEFT JOIN LATERAL (SELECT log_offset, due_at FROM queen.deliveries WHERE (in_order AND c.handed_out IS NOT NULL OR c.next_due <= at)
                               AND partition_id = u.id AND group_id = reader AND log_offset > greatest(c.committed, p.log_start - 1)
                           ORDER BY log_offset LIMIT 1) head ON true,
        LATERAL (SELECT coalesce(head.log_offset, greatest(c.handed_out + 1, c.committed + 1, p.log_start)) AS log_offset) oldest
        WHERE u.id = ANY (candidates) OR oldest.log_offset <= p.last_offset AND (NOT in_order OR coalesce(head.due_at <= at, true)
            OR queen.stored_at(u.id, head.log_offset) <= at - make_interval(secs => retention))
        OFFSET 0) waiting;
END $$;

-- Hides messages for a visibility timeout, for many receives at once.
CREATE FUNCTION queen.receive_messages(queue integer, reader integer, candidates bigint[], others bigint[], reaper uuid, leases uuid[], seconds double precision[], wanted integer[], in_order boolean, target integer, receives_max integer, needs_cursors boolean, checks_timers boolean)
    RETURNS TABLE(kind text, partition bigint, partition_name text, pop integer, first bigint, last bigint, attempt integer, wait double precision, first_received timestamptz, at timestamptz)
    LANGUAGE plpgsql
AS $$
DECLARE
    pops constant int := cardinality(leases);
    partitions bigint[] := candidates;
    without_cursor bigint[];
    options record;
    c record;
    p record;
    d record;
    due timestamptz;
    horizon timestamptz;
    blocked_until timestamptz;
    served_at timestamptz;
    expired bigint;
    handed bigint;
    visible bigint;
    floor bigint;
    owners int[];
    amount int;
    redrives_left int := 100;
    -- The last pop that may take from the current partition.
    last_pop int;
    has_yielded boolean;
    has_more_due boolean;
    holds_lock boolean := false;
BEGIN
    SELECT q.tenant, q.name, q.delayed_processing AS delay,
           CASE WHEN q.retention_enabled AND q.retention_seconds > 0 THEN q.retention_seconds END AS retention INTO options
    FROM queen.consumer_groups g, LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE g.id = reader AND g.queue_id + 0 = queue AND NOT q.ordered AND (NOT g.fenced OR queen.check_queue(queue))
        AND set_config('lock_timeout', '500ms', true) <> '';
    IF NOT FOUND THEN
        kind := 'stale';
        RETURN NEXT;
        RETURN;
    END IF;
    IF checks_timers THEN
        PERFORM FROM (SELECT t.tenant, t.queue FROM queen.timers t WHERE fire_at BETWEEN now() - interval '2 seconds' AND now()
                      ORDER BY fire_at DESC LIMIT 100) t WHERE t.tenant = options.tenant AND t.queue = options.name;
        IF FOUND THEN
            kind := 'timer_due';
            RETURN NEXT;
        END IF;
    END IF;
    IF cardinality(candidates) > 1 OR NOT others <@ candidates THEN
        SELECT * INTO partitions, without_cursor FROM queen.receive_order(reader, candidates, others, in_order, options.retention);
        IF needs_cursors AND without_cursor <> '{}' THEN
            kind := 'no_cursor';
            FOREACH partition IN ARRAY without_cursor LOOP
                RETURN NEXT;
            END LOOP;
            RETURN;
        END IF;
    END IF;

    pop := 1;
    FOREACH partition IN ARRAY partitions LOOP
        EXIT WHEN pop > pops;
        SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
        -- Waiting cannot deadlock while no other cursor is locked.
        IF NOT FOUND AND NOT holds_lock THEN
            SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
                AND worker_id IS NULL ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        END IF;
        holds_lock := holds_lock OR FOUND;
        at := clock_timestamp();
        SELECT name, queue_id, last_offset, log_start INTO p FROM queen.log_partitions WHERE id BETWEEN partition AND partition
        ORDER BY id DESC LIMIT 1;
        IF p.queue_id IS DISTINCT FROM queue OR c.ctid IS NULL OR c.worker_id IS NOT NULL AND c.lease_expires_at > at THEN
            SELECT worker_id INTO d FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
            ORDER BY group_id DESC LIMIT 1;
            kind := CASE WHEN NOT FOUND AND p.queue_id = queue THEN 'no_cursor' ELSE 'visited' END;
            last := (FOUND AND d.worker_id IS NULL)::int;
            wait := CASE WHEN FOUND THEN 0.25 END;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := p.name;
        handed := greatest(c.handed_out, c.committed, p.log_start - 1);
        floor := coalesce(queen.finished_to(partition, reader, c.committed, c.handed_out), handed);
        expired := greatest(floor, p.log_start - 1);
        IF options.retention > 0 THEN
            expired := queen.last_older_than(partition, expired, p.last_offset, at, options.retention);
        END IF;
        IF expired > floor THEN
            DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.deliveries WHERE partition_id = partition
                AND group_id = reader AND log_offset > floor AND log_offset <= expired LIMIT 10000 FOR UPDATE SKIP LOCKED));
            handed := greatest(handed, expired);
            floor := queen.finished_to(partition, reader, floor, handed);
        END IF;

        due := CASE WHEN floor < handed THEN c.next_due END;
        last_pop := CASE WHEN in_order THEN pop ELSE pops END;
        blocked_until := NULL;
        has_yielded := false;
        has_more_due := false;
        IF due <= at OR in_order AND floor < handed THEN
            FOR d IN
                (SELECT ctid AS address, xmin AS version, * FROM queen.deliveries WHERE in_order
                     AND partition_id = partition AND group_id = reader AND log_offset > expired ORDER BY log_offset LIMIT 1000)
                UNION ALL
                (SELECT ctid, xmin, * FROM queen.deliveries WHERE NOT in_order AND group_id = reader AND partition_id = partition
                     AND due_at BETWEEN due AND at AND log_offset + 0 > expired ORDER BY due_at LIMIT 1000)
                ORDER BY log_offset
            LOOP
                has_more_due := d.due_at <= at AND (pop > last_pop OR redrives_left = 0);
                EXIT WHEN has_more_due;
                PERFORM FROM queen.deliveries WHERE ctid = d.address AND xmin = d.version AND d.due_at <= at FOR UPDATE SKIP LOCKED;
                IF NOT FOUND THEN
                    CONTINUE WHEN NOT in_order;
                    blocked_until := d.due_at;
                    EXIT;
                END IF;
                first := d.log_offset;
                last := d.log_offset;
                first_received := least(coalesce(d.first_at, d.started_at), at);
                IF d.receives >= receives_max AND EXISTS (SELECT FROM queen.queues WHERE id = target) THEN
                    UPDATE queen.deliveries SET lease_id = reaper, started_at = at, due_at = at + interval '10 seconds' WHERE ctid = d.address;
                    kind := 'redrive';
                    attempt := d.receives;
                    redrives_left := redrives_left - 1;
                    RETURN NEXT;
                    CONTINUE;
                END IF;
                attempt := least(d.receives + 1, 2e9);
                UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
                    first_at = first_received, receives = attempt, is_final = false WHERE ctid = d.address;
                kind := 'leased';
                RETURN NEXT;
                has_yielded := true;
                wanted[pop] := wanted[pop] - 1;
                pop := pop + (wanted[pop] = 0)::int;
            END LOOP;
        END IF;
        IF due <= at THEN
            -- The horizon limits the dead index entries that are read, as in queen.take_messages.
            horizon := at + greatest(at - c.handed_at, interval '1 second');
            due := coalesce((SELECT due_at FROM queen.deliveries WHERE group_id = reader AND partition_id = partition
                             AND due_at BETWEEN due AND horizon ORDER BY due_at LIMIT 1), horizon);
        END IF;

        visible := queen.last_undelayed(partition, handed, p.last_offset, at, options.delay);
        kind := 'leased';
        attempt := 1;
        first_received := at;
        last := handed;
        owners := '{}';
        WHILE pop <= last_pop AND last < visible AND blocked_until IS NULL AND NOT has_more_due LOOP
            amount := least(wanted[pop], visible - last);
            first := last + 1;
            last := last + amount;
            RETURN NEXT;
            has_yielded := true;
            owners := owners || array_fill(pop, ARRAY[amount]);
            due := least(due, at + make_interval(secs => seconds[pop]));
            wanted[pop] := wanted[pop] - amount;
            pop := pop + (wanted[pop] = 0)::int;
        END LOOP;
        IF last > handed THEN
            INSERT INTO queen.deliveries (partition_id, group_id, log_offset, lease_id, first_at, started_at, due_at)
            SELECT partition, reader, handed + nth, leases[n], at, at, at + make_interval(secs => seconds[n])
            FROM unnest(owners) WITH ORDINALITY AS o (n, nth);
        END IF;
        -- Partitions that are served together tie in queen.receive_order.
        served_at := coalesce(served_at, at);
        IF has_yielded OR floor > c.committed OR last > c.handed_out OR due IS DISTINCT FROM c.next_due THEN
            UPDATE queen.log_consumers SET committed = floor, total_consumed = total_consumed + (floor - committed), next_due = due,
                handed_out = nullif(last, floor), handed_at = CASE WHEN has_yielded THEN served_at ELSE handed_at END,
                worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, batch_retry_count = 0,
                attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL
            WHERE ctid = c.ctid;
        END IF;

        IF in_order AND has_yielded THEN
            blocked_until := at + make_interval(secs => seconds[last_pop]);
        ELSIF visible < p.last_offset THEN
            due := least(due, queen.stored_at(partition, visible + 1) + make_interval(secs => options.delay));
        END IF;
        kind := 'visited';
        last := CASE WHEN blocked_until IS NULL THEN visible - last + has_more_due::int ELSE 0 END;
        wait := date_part('epoch', coalesce(blocked_until, due) - at);
        -- A due row that another transaction has locked must not cause a busy loop.
        IF wait <= 0 AND NOT has_yielded THEN
            wait := 0.05;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Deletes received messages or changes their visibility.
CREATE FUNCTION queen.change_received(reader integer, in_order boolean, partitions bigint[], offsets bigint[], leases uuid[], received timestamptz[], seconds integer[])
    RETURNS TABLE(entry integer, outcome text)
    LANGUAGE plpgsql
AS $$
DECLARE
    at timestamptz := clock_timestamp();
    due timestamptz;
    deleted int[];
    retention int;
    stored timestamptz;
    last_locked int;
    d record;
BEGIN
    PERFORM FROM queen.consumer_groups WHERE id = reader AND (NOT fenced OR queen.check_queue(queue_id))
        AND set_config('lock_timeout', '500ms', true) <> '';
    WITH named AS MATERIALIZED (
        SELECT n, (SELECT ctid FROM queen.deliveries WHERE partition_id = partitions[n] AND group_id = reader AND log_offset = offsets[n]
                       AND coalesce(lease_id = leases[n] AND due_at > at AND (xmax = '0' OR xmax = xmin), false) LIMIT 1) AS address
        FROM generate_series(1, cardinality(partitions)) n WHERE seconds[n] IS NULL),
    gone AS (DELETE FROM queen.deliveries r USING named WHERE r.ctid = address AND coalesce(r.lease_id = leases[n], false) RETURNING n)
    SELECT array_agg(n) INTO deleted FROM gone;
    IF cardinality(deleted) = cardinality(partitions) THEN
        RETURN;
    END IF;

    SELECT retention_seconds INTO retention FROM queen.queues
    WHERE id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader) AND retention_enabled IS TRUE;
    FOR entry IN
        SELECT n FROM generate_series(1, cardinality(partitions)) n WHERE n <> ALL (coalesce(deleted, '{}')) ORDER BY partitions[n], offsets[n], n
    LOOP
        SELECT ctid, * INTO d FROM queen.deliveries WHERE partition_id = partitions[entry] AND group_id = reader AND log_offset = offsets[entry]
        LIMIT 1 FOR UPDATE SKIP LOCKED;
        at := clock_timestamp();
        due := at + make_interval(secs => seconds[entry]);
        stored := queen.stored_at(partitions[entry], offsets[entry]);
        outcome := NULL;
        IF (partitions[entry], offsets[entry]) = (partitions[last_locked], offsets[last_locked]) THEN
            -- The changes of one message must keep their order.
            outcome := 'locked';
        ELSIF NOT FOUND AND EXISTS (SELECT FROM queen.deliveries WHERE partition_id = partitions[entry] AND group_id = reader
                                    AND log_offset = offsets[entry]) THEN
            outcome := 'locked';
            last_locked := entry;
        ELSIF NOT FOUND AND in_order AND EXISTS (SELECT FROM unnest(deleted) n WHERE n > entry AND leases[n] <> leases[entry]
                                                 AND (partitions[n], offsets[n]) = (partitions[entry], offsets[entry])) THEN
            -- In request order, this outdated receipt comes before the entry that has deleted the message.
            outcome := 'expired';
        ELSIF NOT FOUND THEN
            PERFORM FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN partitions[entry] AND partitions[entry] ORDER BY id DESC LIMIT 1) p
            WHERE p.queue_id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader)
                AND offsets[entry] > greatest(p.log_start - 1, (SELECT greatest(handed_out, committed) FROM queen.log_consumers
                    WHERE partition_id = p.id AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1));
            outcome := CASE WHEN FOUND THEN 'expired' ELSE 'gone' END;
        ELSIF stored IS NULL OR retention > 0 AND stored <= at - make_interval(secs => retention) THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
            outcome := CASE WHEN due IS NOT NULL THEN 'gone' END;
        ELSIF coalesce(d.first_at, d.started_at) > received[entry]
            OR in_order AND (d.lease_id IS DISTINCT FROM leases[entry] OR d.due_at <= at) THEN
            outcome := 'expired';
        ELSIF due IS NULL THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
        ELSIF due > received[entry] + interval '12 hours' THEN
            outcome := 'too_long';
        ELSE
            UPDATE queen.deliveries SET lease_id = coalesce(lease_id, leases[entry]), started_at = at, due_at = due WHERE ctid = d.ctid;
            IF due < d.due_at THEN
                PERFORM queen.note_due(d.partition_id, reader, due);
            END IF;
        END IF;
        IF outcome IS NOT NULL THEN
            RETURN NEXT;
        END IF;
    END LOOP;
END $$;

-- Counts a group's unfinished and leased messages in an unordered partition.
CREATE FUNCTION queen.count_deliveries(partition bigint, reader integer, committed bigint, handed_out bigint, next_due timestamptz, OUT unfinished bigint, OUT leased bigint, OUT leases bigint, OUT retry_at timestamptz, OUT uncharged integer)
    RETURNS record
    LANGUAGE plpgsql
    STABLE STRICT
AS $$
BEGIN
    -- Behind a message that is held for long, the index by offset can have millions of dead entries. The index by time has only
    -- those of one lease duration.
    SELECT count(*), count(*) FILTER (WHERE lease_id IS NOT NULL AND due_at > statement_timestamp()),
           count(DISTINCT lease_id) FILTER (WHERE due_at > statement_timestamp()),
           min(due_at) FILTER (WHERE lease_id IS NULL AND due_at > statement_timestamp()), max(receives - failures)
    INTO unfinished, leased, leases, retry_at, uncharged
    FROM (SELECT * FROM queen.deliveries WHERE handed_out - committed <= 200000
              AND partition_id = partition AND group_id = reader AND log_offset > committed
          UNION ALL
          SELECT * FROM queen.deliveries WHERE handed_out - committed > 200000
              AND partition_id = partition AND group_id = reader AND due_at >= next_due AND log_offset + 0 > committed) d;
END $$;

-- Moves a cursor's next_due back, after a delivery became due earlier.
CREATE FUNCTION queen.note_due(partition bigint, reader integer, due timestamptz)
    RETURNS timestamptz
    LANGUAGE plpgsql
AS $$
DECLARE
    address tid;
BEGIN
    -- The lock is needed even if next_due is early enough, because a concurrent pop may be about to raise it.
    SELECT ctid INTO address FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
    UPDATE queen.log_consumers SET next_due = due WHERE ctid = address AND next_due > due;
    RETURN due;
END $$;

-- Trigger: calls note_due for a nack from SQL when a broker reads it.
CREATE FUNCTION queen.note_staged_due()
    RETURNS trigger
    LANGUAGE plpgsql
AS $$
BEGIN
    PERFORM queen.note_due(OLD.partition_id, OLD.group_id, OLD.not_before);
    RETURN NULL;
END $$;

-- Prepares a cursor for ordered delivery after its queue was unordered.
CREATE FUNCTION queen.restore_order(partition bigint, reader integer)
    RETURNS boolean
    LANGUAGE plpgsql
AS $$
DECLARE
    c record;
    floor bigint;
BEGIN
    SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id = reader AND handed_out IS NOT NULL
        AND (SELECT q.ordered AND NOT g.fenced FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = reader)
    FOR NO KEY UPDATE SKIP LOCKED;
    IF NOT FOUND OR (queen.count_deliveries(partition, reader, c.committed, c.handed_out, c.next_due)).leased > 0 THEN
        RETURN false;
    END IF;
    floor := queen.finished_to(partition, reader, c.committed, c.handed_out);
    DELETE FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > floor;
    UPDATE queen.log_consumers SET committed = floor, total_consumed = total_consumed + (floor - committed),
        handed_out = NULL, handed_at = NULL, next_due = NULL WHERE ctid = c.ctid;
    RETURN true;
END $$;

-- Whether a lease id belongs to a pop of unordered queues.
CREATE FUNCTION queen.is_unordered_lease(lease_id text)
    RETURNS boolean
    LANGUAGE sql
    IMMUTABLE
RETURN (("right"(lease_id, 8) = '00000000') AND (lease_id ~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[89a-f][0-9a-f]{2}-[0-9a-f]{4}-[0-9a-f]{12}$'));

-- Returns the hash of the transaction id at an offset.
CREATE FUNCTION queen.hash_at(partition bigint, log_offset bigint)
    RETURNS SETOF bytea
    LANGUAGE sql
    STABLE
AS $$
    SELECT substring(t.hashes FROM least(log_offset - t.base_offset, 100000000)::int * 16 + 1 FOR 16) FROM queen.log_txns t
    WHERE t.partition_id = partition AND t.base_offset <= log_offset ORDER BY t.base_offset DESC LIMIT 1
$$;

-- Whether a consumer group belongs to a tenant.
CREATE FUNCTION queen.owns_group(owner uuid, reader integer)
    RETURNS boolean
    LANGUAGE sql
    STABLE
AS $$
    SELECT EXISTS (SELECT FROM queen.consumer_groups g, LATERAL (SELECT tenant FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
                   WHERE g.id = reader AND q.tenant = owner)
$$;

-- The part of queen.ack that completes a whole lease on unordered queues.
CREATE FUNCTION queen.ack_deliveries(owner uuid, lease uuid)
    RETURNS bigint
    LANGUAGE plpgsql
AS $$
DECLARE
    total bigint;
    is_valid boolean;
    has_nack boolean;
BEGIN
    SELECT bool_or(comes_again) INTO has_nack FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease;
    WITH seen AS MATERIALIZED (SELECT group_id, count(*) AS messages FROM queen.deliveries WHERE lease_id = lease GROUP BY group_id),
    finished AS (
        DELETE FROM queen.deliveries WHERE lease_id = lease AND (SELECT bool_and(queen.owns_group(owner, group_id)) FROM seen)
        RETURNING partition_id, group_id, due_at),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, completed)
        SELECT partition_id, group_id, lease, true, false, count(*) FROM finished GROUP BY partition_id, group_id)
    SELECT count(*), min(due_at) > clock_timestamp() AND count(*) = (SELECT sum(messages) FROM seen) INTO total, is_valid FROM finished;
    -- After a nack, the caller may have skipped the rest of its batch. Without messages, the call is valid only if this
    -- transaction has acknowledged them one by one.
    IF NOT is_valid OR total > 0 AND has_nack OR total = 0 AND has_nack IS NULL THEN
        PERFORM queen.refuse_lease();
    ELSIF total = 0 AND NOT EXISTS (
        SELECT FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease AND is_over) THEN
        PERFORM queen.refuse_lease();
    END IF;
    PERFORM queen.ring();
    RETURN total;
END $$;

-- The part of queen.ack that acknowledges one message of an unordered queue.
CREATE FUNCTION queen.ack_delivery(owner uuid, lease uuid, hash bytea, status text, error text, partition bigint, delay_ms bigint)
    RETURNS boolean
    LANGUAGE plpgsql
AS $$
DECLARE
    named record;
    held record;
    policy record;
    due timestamptz;
    is_last boolean;
BEGIN
    IF NOT queen.owns_group(owner, (SELECT group_id FROM queen.deliveries
                                    WHERE lease_id = lease AND due_at > clock_timestamp() LIMIT 1)) THEN
        PERFORM queen.refuse_lease();
    END IF;
    SELECT min(d.partition_id) AS partition_id, min(d.log_offset) AS log_offset, count(DISTINCT d.partition_id) AS partitions INTO named
    FROM queen.deliveries d, queen.hash_at(d.partition_id, d.log_offset) stored
    WHERE d.lease_id = lease AND stored = hash AND d.partition_id = coalesce(partition, d.partition_id);
    IF named.partitions = 0 THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message with this transaction id' USING ERRCODE = 'QL003',
            HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop them one at a time and call queen.ack(lease_id).';
    ELSIF named.partitions > 1 THEN
        RAISE EXCEPTION 'partition_id is required because the lease has this transaction id in % partitions', named.partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    SELECT ctid, * INTO held FROM queen.deliveries
    WHERE lease_id = lease AND partition_id + 0 = named.partition_id AND log_offset + 0 = named.log_offset FOR UPDATE;
    SELECT g.name AS group_name, q.* INTO policy
    FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = held.group_id;
    is_last := NOT EXISTS (SELECT FROM queen.deliveries WHERE lease_id = lease AND ctid <> held.ctid);
    IF policy.id IS NULL OR held.due_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    IF status = 'retry' OR status = 'failed' AND held.failures < policy.retry_limit THEN
        due := clock_timestamp() + CASE WHEN delay_ms IS NOT NULL THEN make_interval(secs => delay_ms / 1000.0)
            WHEN status = 'failed' AND policy.retry_delay > 0
            THEN queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.failures) ELSE '0' END;
        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = clock_timestamp(), due_at = due,
            failures = failures + (status = 'failed')::int WHERE ctid = held.ctid;
    ELSE
        IF status = 'dlq' OR status = 'failed' AND (policy.dead_letter_queue OR policy.dlq_after_max_retries) THEN
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
                reason, retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, policy.id, p.id, held.log_offset, policy.group_name, policy.name, p.name,
                   coalesce(nullif(error, ''), 'Retries exhausted'), held.failures, s.base_offset, s.created_at, s.payload_bytes, s.frames
            FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN held.partition_id AND held.partition_id ORDER BY id DESC LIMIT 1) p,
                 LATERAL (SELECT * FROM queen.log_segments WHERE partition_id = p.id AND base_offset <= held.log_offset
                          ORDER BY base_offset DESC LIMIT 1) s
            WHERE p.log_start <= held.log_offset AND s.base_offset + s.message_count > held.log_offset;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        DELETE FROM queen.deliveries WHERE ctid = held.ctid;
    END IF;
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    VALUES (held.partition_id, held.group_id, lease, is_last, status <> 'completed', due, (due IS NULL)::int);
    PERFORM queen.ring();
    RETURN is_last OR status <> 'completed';
END $$;

-- The leases and the token bucket of each group whose queue has maxConcurrency or maxMessagesPerSecond.
CREATE TABLE queen.group_allowances (
    group_id      integer NOT NULL,
    tokens        double precision NOT NULL,
    refilled_at   timestamptz NOT NULL,
    partition_ids bigint[] NOT NULL,
    lease_ids     uuid[] NOT NULL
) WITH (vacuum_truncate = off, fillfactor = 50);
ALTER TABLE queen.group_allowances REPLICA IDENTITY FULL;
CREATE INDEX group_allowances_by_group ON queen.group_allowances (group_id);

-- Counts a pop's leases and messages against its group's limits.
CREATE FUNCTION queen.spend_allowance(reader integer, concurrency_max integer, rate_max integer, partitions bigint[], leases uuid[], messages bigint, OUT slots_left bigint, OUT tokens_left double precision)
    RETURNS record
    LANGUAGE plpgsql
AS $$
DECLARE
    stored record;
    at timestamptz;
BEGIN
    IF messages > 0 THEN
        PERFORM pg_advisory_xact_lock(1380404566, reader);
    END IF;
    SELECT ctid, * INTO stored FROM queen.group_allowances WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
    at := clock_timestamp();
    IF rate_max > 0 THEN
        -- abs() lets the bucket refill after the clock was set back.
        tokens_left := least(rate_max, stored.tokens + rate_max * abs(date_part('epoch', at - stored.refilled_at))) - messages;
    END IF;
    SELECT nullif(concurrency_max, 0) - coalesce(sum(held), 0), coalesce(array_agg(partition), '{}'), coalesce(array_agg(lease), '{}')
    INTO slots_left, partitions, leases
    FROM (SELECT *, CASE WHEN queen.is_unordered_lease(lease::text)
              THEN (SELECT count(*) FROM queen.deliveries WHERE lease_id = lease AND partition_id + 0 = partition AND coalesce(due_at, at) > at)
              ELSE (SELECT (worker_id = lease AND lease_expires_at > at)::int FROM queen.log_consumers
                    WHERE partition_id = partition AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) END AS held
          FROM (SELECT DISTINCT * FROM unnest(stored.partition_ids || partitions, stored.lease_ids || leases) AS u (partition, lease)) u
          WHERE concurrency_max > 0 OFFSET 0) l
    WHERE held > 0;
    IF messages = 0 OR slots_left < 0 OR tokens_left < 0 THEN
        RETURN;
    ELSIF stored.ctid IS NULL THEN
        INSERT INTO queen.group_allowances VALUES (reader, coalesce(tokens_left, 0), at, partitions, leases);
    ELSE
        UPDATE queen.group_allowances SET tokens = coalesce(tokens_left, 0), refilled_at = at, partition_ids = partitions, lease_ids = leases
        WHERE ctid = stored.ctid;
    END IF;
END $$;

-- Trigger: deletes the allowance of a deleted group.
CREATE FUNCTION queen.delete_allowance()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    DELETE FROM queen.group_allowances WHERE group_id = OLD.id;
    RETURN NULL;
END $$;

-- =========================================================================================================================================
-- 4. Uniqueness of partitions and cursors
-- =========================================================================================================================================

-- Locks on the keys of new partitions and cursors. A transaction inserts and deletes a row, so the table stays empty.
CREATE UNLOGGED TABLE queen.key_locks (
    hash bigint NOT NULL,
    PRIMARY KEY (hash)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0);

-- Locks partition names until the transaction ends, and returns those that exist. The caller may insert the others.
CREATE FUNCTION queen.lock_partition_keys(queue_ids integer[], names text[], new_ids bigint[], first_id bigint, last_id bigint)
    RETURNS TABLE(queue_id integer, name text)
    LANGUAGE plpgsql
    ROWS 10
AS $$
DECLARE
    locks tid[];
    used_id bigint;
    flag text := set_config('queen.locks_keys', 'on', true);
BEGIN
    WITH locked AS (
        INSERT INTO queen.key_locks SELECT DISTINCT hashtextextended(unnest(names) COLLATE "C", unnest(queue_ids)) ORDER BY 1 RETURNING ctid)
    SELECT array_agg(ctid), (SELECT p.id FROM queen.log_partitions p
                             WHERE p.id BETWEEN first_id AND lock_partition_keys.last_id AND p.id + 0 = ANY (new_ids) LIMIT 1)
    INTO locks, used_id FROM locked;
    IF used_id IS NOT NULL THEN
        RAISE EXCEPTION 'the sequence queen.log_partitions_id_seq returned the id %, which is in use', used_id
            USING ERRCODE = 'unique_violation', HINT = 'Set the sequence to the highest id in queen.log_partitions.';
    END IF;
    RETURN QUERY WITH deleted AS (DELETE FROM queen.key_locks WHERE ctid = ANY (locks))
    SELECT u.queue_id, u.name FROM (SELECT unnest(queue_ids) AS queue_id, unnest(names) AS name) u
    CROSS JOIN LATERAL (SELECT FROM queen.log_partitions p WHERE p.queue_id = u.queue_id AND p.name BETWEEN u.name AND u.name
                        ORDER BY p.name DESC LIMIT 1) p;
END $$;

-- Locks cursor keys until the transaction ends, and returns those that exist. The caller may insert the others.
CREATE FUNCTION queen.lock_cursor_keys(partition_ids bigint[], group_ids integer[])
    RETURNS TABLE(partition_id bigint, group_id integer)
    LANGUAGE plpgsql
    ROWS 10
AS $$
DECLARE
    locks tid[];
    flag text := set_config('queen.locks_keys', 'on', true);
BEGIN
    WITH locked AS (
        INSERT INTO queen.key_locks SELECT DISTINCT hashint8extended(unnest(partition_ids) / 64, unnest(group_ids)) ORDER BY 1
        RETURNING ctid)
    SELECT array_agg(ctid) INTO locks FROM locked;
    RETURN QUERY WITH deleted AS (DELETE FROM queen.key_locks WHERE ctid = ANY (locks))
    SELECT u.id, u.group_id FROM (SELECT unnest(partition_ids) AS id, unnest(group_ids) AS group_id) u
    CROSS JOIN LATERAL (SELECT FROM queen.log_consumers c WHERE c.partition_id = u.id AND c.group_id BETWEEN u.group_id AND u.group_id
                        ORDER BY c.group_id DESC LIMIT 1) c;
END $$;

-- Trigger: rejects duplicate partitions and cursors from statements that have not locked their keys.
CREATE FUNCTION queen.reject_duplicate_keys()
    RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_indexscan TO 'on'
    SET enable_tidscan TO 'on'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
AS $$
BEGIN
    IF TG_TABLE_NAME = 'log_partitions' THEN
        PERFORM queen.lock_partition_keys(array_agg(n.queue_id), array_agg(n.name), NULL, NULL, NULL) FROM inserted n;
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.log_partitions p WHERE p.queue_id = n.queue_id AND p.name = n.name) > 1
           OR (SELECT count(*) FROM queen.log_partitions p WHERE p.id = n.id) > 1;
    ELSE
        PERFORM queen.lock_cursor_keys(array_agg(n.partition_id), array_agg(n.group_id)) FROM inserted n;
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.log_consumers c WHERE c.partition_id = n.partition_id AND c.group_id = n.group_id) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    PERFORM set_config('queen.locks_keys', '', true);
    RETURN NULL;
END $$;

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
CREATE INDEX dead_letters_failed ON queen.dead_letters (tenant, failed_at DESC, id DESC);
CREATE INDEX dead_letters_group ON queen.dead_letters (tenant, group_name, failed_at DESC, id DESC);
CREATE INDEX dead_letters_message ON queen.dead_letters (partition_id, transaction_id);
CREATE INDEX dead_letters_queue ON queen.dead_letters (queue_id, failed_at DESC, id DESC);
CREATE INDEX dead_letters_queue_group ON queen.dead_letters (queue_id, group_name, failed_at DESC, id DESC);
CREATE TRIGGER drop_removed AFTER INSERT ON queen.dead_letters FOR EACH ROW
    EXECUTE FUNCTION queen.drop_removed_letter();
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.dead_letters FOR EACH ROW
    WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.dead_letters FOR EACH ROW
    WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant', true))
    EXECUTE FUNCTION queen.fence_row();

-- Background jobs that replay or delete many dead letters, with their filters and progress.
CREATE TABLE queen.letter_jobs (
    id                uuid NOT NULL,
    tenant            uuid NOT NULL,
    action            text NOT NULL,
    queue             text,
    group_name        text,
    since             timestamptz,
    words             text NOT NULL,
    causes            text[] NOT NULL,
    letters           uuid[] NOT NULL,
    to_queue          text,
    state             text NOT NULL DEFAULT 'counting',
    total             bigint NOT NULL DEFAULT 0,
    done              bigint NOT NULL DEFAULT 0,
    kept              bigint NOT NULL DEFAULT 0,
    failed            bigint NOT NULL DEFAULT 0,
    error             text,
    after_at          timestamptz,
    after_id          uuid,
    in_hand           uuid[] NOT NULL DEFAULT '{}'::uuid[],
    lanes             bigint[] NOT NULL DEFAULT '{}'::bigint[],
    holder            uuid,
    due_at            timestamptz DEFAULT now(),
    created_at        timestamptz NOT NULL DEFAULT now(),
    ended_at          timestamptz,
    only_failed_group boolean NOT NULL DEFAULT false,
    upgraded_holder   uuid,
    started_at        timestamptz,
    PRIMARY KEY (id),
    CHECK (action = ANY (ARRAY['replay', 'delete'])),
    CHECK (state = ANY (ARRAY['counting', 'running', 'done', 'cancelled'])),
    CONSTRAINT only_failed_group_needs_upgraded_broker
        CHECK (NOT only_failed_group OR holder IS NULL OR NOT holder IS DISTINCT FROM upgraded_holder)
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

-- The offsets of dead letters that were replayed for one consumer group only. All other groups skip these messages.
CREATE TABLE queen.group_replays (
    partition_id bigint NOT NULL,
    log_offset   bigint NOT NULL,
    noted_at     timestamptz NOT NULL DEFAULT now(),
    check_at     timestamptz NOT NULL DEFAULT now(),
    group_name   text COLLATE "C" NOT NULL,
    leased_to    integer[],
    lease_ids    uuid[],
    PRIMARY KEY (partition_id, log_offset)
);
CREATE INDEX group_replays_due ON queen.group_replays (check_at);

-- Returns the offsets in a range that a group must not receive. A lease can span them.
CREATE FUNCTION queen.hidden_offsets(partition_id bigint, group_id integer, low bigint, high bigint)
    RETURNS bigint[]
    LANGUAGE plpgsql
    STABLE STRICT
AS $$
BEGIN
    IF low > high THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(
        SELECT r.log_offset FROM queen.group_replays r
        WHERE r.partition_id = hidden_offsets.partition_id AND r.log_offset BETWEEN low AND high
          AND r.group_name <> (SELECT g.name FROM queen.consumer_groups g WHERE g.id = hidden_offsets.group_id)
          AND (r.lease_ids IS NULL OR (SELECT c.worker_id = ANY (r.lease_ids) AND c.lease_expires_at > now() FROM queen.log_consumers c
                                       WHERE c.partition_id = r.partition_id AND c.group_id = hidden_offsets.group_id LIMIT 1) IS NOT TRUE)
        ORDER BY r.log_offset);
END $$;

-- =========================================================================================================================================
-- 6. SQL interface
-- =========================================================================================================================================

-- Pushes one message in the caller's transaction. A broker moves it to the log after the commit.
CREATE FUNCTION queen.push(queue text, partition text, payload text, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
    RETURNS void
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    IF options <> '{}' THEN
        PERFORM queen.admit_push(queen.caller_tenant(), queue, ARRAY[payload]);
        PERFORM queen.push_with_options(queue, ARRAY[partition], ARRAY[payload], ARRAY[transaction_id], options);
        RETURN;
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push.queue, coalesce(nullif(push.partition, ''), 'Default'), nullif(push.transaction_id, ''), push.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push.queue
    WHERE q.encryption_enabled IS NOT TRUE
      AND CASE WHEN q.max_stored_bytes > 0 OR EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'disk_full')
          THEN queen.admit_push(t.id, push.queue, ARRAY[push.payload]) ELSE true END;
    IF NOT FOUND THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;

-- Pushes one message whose payload has the type json.
CREATE FUNCTION queen.push(queue text, partition text, payload json, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
    RETURNS void
    LANGUAGE sql
RETURN queen.push(queue, partition, (payload)::text, transaction_id, options);

-- Pushes one message whose payload has the type jsonb.
CREATE FUNCTION queen.push(queue text, partition text, payload jsonb, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
    RETURNS void
    LANGUAGE sql
RETURN queen.push(queue, partition, (payload)::text, transaction_id, options);

-- Pushes several messages to one queue in array order, and returns their number.
CREATE FUNCTION queen.push_many(queue text, partitions text[], payloads text[], transaction_ids text[] DEFAULT NULL, options jsonb DEFAULT NULL)
    RETURNS bigint
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
DECLARE
    pushed bigint;
BEGIN
    IF cardinality(partitions) <> cardinality(payloads) OR cardinality(transaction_ids) <> cardinality(payloads) THEN
        RAISE EXCEPTION 'there must be as many partitions and transaction ids as payloads: % payloads, % partitions, % transaction ids',
            cardinality(payloads), cardinality(partitions), cardinality(transaction_ids) USING ERRCODE = 'array_subscript_error';
    END IF;
    IF cardinality(payloads) > 0 THEN
        PERFORM queen.admit_push(queen.caller_tenant(), queue, payloads);
    END IF;
    IF options <> '{}' THEN
        RETURN queen.push_with_options(queue, partitions, payloads, transaction_ids, options);
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push_many.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push_many.queue
    CROSS JOIN unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
    WHERE q.encryption_enabled IS NOT TRUE
    ORDER BY m.nth;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    IF pushed > 0 THEN
        PERFORM queen.ring();
    ELSIF cardinality(payloads) > 0 THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    RETURN pushed;
END $$;

-- Cancels a timer or a delayed message when the caller's transaction commits.
CREATE FUNCTION queen.cancel_timer(queue text, timer_key text)
    RETURNS void
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    IF coalesce(octet_length(timer_key), 0) NOT BETWEEN 1 AND 512 THEN
        PERFORM queen.refuse_value('timer_key must have 1 to 512 bytes');
    END IF;
    INSERT INTO queen.staged_timers (tenant, queue, key) VALUES (queen.caller_tenant(), queue, timer_key);
    PERFORM queen.ring();
END $$;

-- Completes all messages that a lease still holds, and returns their number. It raises QL001 if the lease is invalid.
CREATE FUNCTION queen.ack(lease_id text)
    RETURNS bigint
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_indexscan TO 'on'
    SET enable_tidscan TO 'on'
    SET enable_nestloop TO 'on'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    held record;
    leased int := 0;
    completed bigint := 0;
    ended bigint[];
BEGIN
    IF coalesce(cardinality(partitions), 0) = 0 THEN
        IF queen.is_unordered_lease(lease_id) THEN
            RETURN queen.ack_deliveries(owner, lease_id::uuid);
        END IF;
        PERFORM queen.refuse_lease();
    END IF;
    -- Cursors are locked in the global lock order.
    FOR held IN
        SELECT c.* FROM (SELECT p.id, queen.leased_group(p.id, lease_id::uuid) AS group_id FROM unnest(partitions) AS p (id)
                         GROUP BY p.id ORDER BY p.id) u
        CROSS JOIN LATERAL (
            SELECT c.partition_id, c.group_id, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
            WHERE c.partition_id = u.id AND c.group_id BETWEEN u.group_id AND u.group_id AND c.worker_id = lease_id::uuid
              AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = c.group_id) = owner
            ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c) c
    LOOP
        -- Expiry is checked after the lock, which may have taken a while.
        IF held.lease_expires_at <= clock_timestamp() THEN
            PERFORM queen.refuse_lease();
        END IF;
        leased := leased + 1;
        completed := completed + held.batch_end - held.committed;
        IF held.batch_end > held.committed + 1 THEN
            completed := completed - cardinality(queen.hidden_offsets(held.partition_id, held.group_id, held.committed + 1, held.batch_end));
        END IF;
        -- This comes last, because queen.hidden_offsets reads the lease.
        PERFORM queen.move_cursor(held.partition_id, held.group_id, held.batch_end, 0, true, false, NULL);
    END LOOP;
    IF leased < cardinality(partitions) THEN
        -- If this transaction ended the lease on no partition, it repeats one that has already committed.
        ended := ARRAY(SELECT a.partition_id FROM queen.staged_acks a
                       WHERE a.writer = (SELECT pg_current_xact_id()) AND a.worker_id = lease_id::uuid AND a.is_over);
        IF cardinality(ended) = 0 OR strpos(current_setting('queen.leases_with_gaps', true), lease_id::uuid::text) > 0 OR EXISTS (
            SELECT unnest(partitions) EXCEPT SELECT unnest(ended)
            EXCEPT SELECT s.partition_id FROM queen.settled_partitions s WHERE s.lease_id = ack.lease_id::uuid)
        THEN
            PERFORM queen.refuse_lease();
        END IF;
    END IF;
    PERFORM queen.ring();
    RETURN completed;
END $$;

-- Completes all messages of a lease whose id has the type uuid.
CREATE FUNCTION queen.ack(lease_id uuid)
    RETURNS bigint
    LANGUAGE sql
RETURN queen.ack((lease_id)::text);

-- Acknowledges one message, and returns whether that ended the lease on its partition.
CREATE FUNCTION queen.ack(lease_id text, transaction_id text, status text DEFAULT 'completed', reason text DEFAULT NULL, partition_id text DEFAULT NULL)
    RETURNS boolean
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_indexscan TO 'on'
    SET enable_tidscan TO 'on'
    SET enable_nestloop TO 'on'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, reason, partition_id, NULL);
END $$;

-- Acknowledges one message with a reason, and with a delay before its redelivery.
CREATE FUNCTION queen.ack(lease_id text, transaction_id text, status text, reason text, delay_ms bigint, partition_id text DEFAULT NULL)
    RETURNS boolean
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_indexscan TO 'on'
    SET enable_tidscan TO 'on'
    SET enable_nestloop TO 'on'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, reason, partition_id, delay_ms);
END $$;

-- Acknowledges one message without a reason, and with a delay before its redelivery.
CREATE FUNCTION queen.ack(lease_id text, transaction_id text, status text, delay_ms bigint, partition_id text DEFAULT NULL)
    RETURNS boolean
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_indexscan TO 'on'
    SET enable_tidscan TO 'on'
    SET enable_nestloop TO 'on'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, NULL, partition_id, delay_ms);
END $$;

-- Allows a role to push and to cancel timers, and assigns the role to a tenant.
CREATE PROCEDURE queen.grant_push(IN role regrole, IN tenant uuid DEFAULT NULL)
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    EXECUTE format('GRANT USAGE ON SCHEMA queen TO %s', role);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.interface_version(), queen.push(text, text, text, text, jsonb), '
        'queen.push(text, text, json, text, jsonb), queen.push(text, text, jsonb, text, jsonb), '
        'queen.push_many(text, text[], text[], text[], jsonb), queen.cancel_timer(text, text) TO %s', role);
    INSERT INTO queen.tenant_roles AS r (role, tenant)
    SELECT a.rolname, coalesce(grant_push.tenant, queen.default_tenant()) FROM pg_roles a WHERE a.oid = grant_push.role
    ON CONFLICT ON CONSTRAINT tenant_roles_pkey DO UPDATE SET tenant = coalesce(grant_push.tenant, r.tenant);
END $$;

-- Does the same as grant_push, and also allows the role to acknowledge.
CREATE PROCEDURE queen.grant_ack(IN role regrole, IN tenant uuid DEFAULT NULL)
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    CALL queen.grant_push(role, tenant);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text), queen.ack(uuid), queen.ack(text, text, text, text, text), '
        'queen.ack(text, text, text, text, bigint, text), queen.ack(text, text, text, bigint, text) TO %s', role);
END $$;

-- Returns the version of the SQL interface.
CREATE FUNCTION queen.interface_version()
    RETURNS integer
    LANGUAGE sql
    IMMUTABLE PARALLEL SAFE
RETURN 1;

-- =========================================================================================================================================
-- 7. Pushes from SQL: internals
-- =========================================================================================================================================

-- The tenant of each database role that uses the SQL interface, by the role's login name.
CREATE TABLE queen.tenant_roles (
    role   name NOT NULL,
    tenant uuid NOT NULL,
    PRIMARY KEY (role)
);

-- Returns the tenant of the role that logged in to this session.
CREATE FUNCTION queen.caller_tenant()
    RETURNS uuid
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    RETURN coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
END $$;

-- Returns the default tenant for a role that is not in tenant_roles. It raises if any role has another tenant.
CREATE FUNCTION queen.tenant_without_entry()
    RETURNS uuid
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_roles r WHERE r.tenant <> queen.default_tenant()) THEN
        RAISE EXCEPTION 'role "%" belongs to no tenant', session_user
            USING ERRCODE = 'insufficient_privilege',
                  HINT = 'Assign the role to a tenant with CALL queen.grant_push(role, tenant => ...).';
    END IF;
    RETURN queen.default_tenant();
END $$;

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
CREATE TRIGGER guard_headers AFTER DELETE ON queen.staged_messages FOR EACH ROW
    WHEN (old.headers IS NOT NULL AND strpos(current_query(), 'RETURNING s.writer::text, s.id') > 0)
    EXECUTE FUNCTION queen.guard_staged_headers();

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

-- Validates the options of a push, stages its messages or timers, and returns their number.
CREATE FUNCTION queen.push_with_options(queue text, partitions text[], payloads text[], transaction_ids text[], options jsonb)
    RETURNS bigint
    LANGUAGE plpgsql
AS $$
DECLARE
    owner uuid := queen.caller_tenant();
    called_at timestamptz := clock_timestamp();
    timer_key text := options ->> 'timerKey';
    unknown text;
    header_text text;
    delay_ms numeric;
    due_at timestamptz;
    pushed bigint;
BEGIN
    IF jsonb_typeof(options) <> 'object' THEN
        PERFORM queen.refuse_value('options must be a JSON object');
    END IF;
    IF options - '{delayMs,deliverAt,timerKey,headers}'::text[] <> '{}' THEN
        SELECT min(k) INTO unknown FROM jsonb_object_keys(options - '{delayMs,deliverAt,timerKey,headers}'::text[]) k;
        PERFORM queen.refuse_value(format('options.%s is unknown; the options are delayMs, deliverAt, timerKey and headers', left(unknown, 80)));
    END IF;
    IF options -> 'headers' <> 'null' THEN
        header_text := queen.checked_headers(options -> 'headers');
    END IF;
    delay_ms := queen.checked_delay(nullif(options -> 'delayMs', 'null'), nullif(options -> 'deliverAt', 'null'), called_at);
    IF timer_key IS NOT NULL THEN
        IF jsonb_typeof(options -> 'timerKey') <> 'string' OR octet_length(timer_key) NOT BETWEEN 1 AND 512 THEN
            PERFORM queen.refuse_value('options.timerKey must be a string of 1 to 512 bytes');
        ELSIF delay_ms IS NULL THEN
            PERFORM queen.refuse_value('options.timerKey requires delayMs or deliverAt');
        ELSIF cardinality(payloads) > 1 THEN
            PERFORM queen.refuse_value('options.timerKey names a single message; call queen.push for each');
        END IF;
    END IF;
    IF coalesce(cardinality(payloads), cardinality(partitions), cardinality(transaction_ids), 0) = 0 THEN
        RETURN 0;
    ELSIF payloads IS NULL OR EXISTS (SELECT FROM unnest(payloads) p WHERE p IS NULL) THEN
        RAISE EXCEPTION 'payload must not be null' USING ERRCODE = 'not_null_violation';
    ELSIF EXISTS (SELECT FROM queen.queues q WHERE q.tenant = owner AND q.name = queue AND q.encryption_enabled) THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;

    IF delay_ms IS NULL THEN
        INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload, headers)
        SELECT owner, push_with_options.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json, header_text
        FROM unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
        ORDER BY m.nth;
    ELSE
        PERFORM queen.admit_timers(owner, queue, timer_key, payloads, delay_ms,
                                   CASE WHEN options ->> 'delayMs' IS NULL THEN 'deliverAt' ELSE 'delayMs' END);
        due_at := called_at + ceil(delay_ms * 1000)::float8 * interval '1 microsecond';
        -- The messages of one call are due a microsecond apart, which keeps their order. Generated keys sort by due time, because a
        -- listing applies staged timers in key order, and those that it applies can fire before the others are applied.
        INSERT INTO queen.staged_timers (tenant, queue, key, deliver_at, message_id, is_absolute, partition, transaction_id, payload, headers)
        SELECT owner, push_with_options.queue,
            coalesce(timer_key, 'push-' || to_char(d.at AT TIME ZONE INTERVAL '0', 'YYYYMMDDHH24MISSUS') || '-' || gen_random_uuid()),
            d.at, queen.timer_message_id(d.at, called_at), options ->> 'delayMs' IS NULL,
            coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json, header_text
        FROM unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
        CROSS JOIN LATERAL (SELECT due_at + (m.nth - 1) * interval '1 microsecond' AS at) d
        ORDER BY m.nth;
    END IF;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    PERFORM queen.ring();
    RETURN pushed;
END $$;

-- Validates message headers, and returns them as compact JSON, or NULL if there are none.
CREATE FUNCTION queen.checked_headers(headers jsonb)
    RETURNS text
    LANGUAGE plpgsql
AS $$
DECLARE
    name text;
    value jsonb;
    members text[] := '{}';
    bytes bigint := 0;
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        PERFORM queen.refuse_value('options.headers must be an object whose values are strings');
    END IF;
    FOR name, value IN SELECT * FROM jsonb_each(headers) LOOP
        IF name COLLATE "C" !~ '^[a-z0-9._-]{1,64}$' THEN
            PERFORM queen.refuse_value(format('options.headers: the name %s must have 1 to 64 characters from a-z 0-9 . _ -', to_json(left(name, 80))));
        ELSIF starts_with(name, 'queen-') THEN
            PERFORM queen.refuse_value(format('options.headers.%s: names that start with queen- are reserved', name));
        ELSIF jsonb_typeof(value) <> 'string' THEN
            PERFORM queen.refuse_value(format('options.headers.%s must be a string', name));
        ELSIF cardinality(members) = 64 THEN
            PERFORM queen.refuse_value('options.headers may have at most 64 headers');
        END IF;
        bytes := bytes + octet_length(name) + octet_length(convert_to(value #>> '{}', 'UTF8'));
        IF bytes > 8192 THEN
            PERFORM queen.refuse_value('options.headers may have at most 8192 bytes of names and values');
        END IF;
        members := members || format('"%s":%s', name, value);
    END LOOP;
    RETURN '{' || nullif(array_to_string(members, ','), '') || '}';
END $$;

-- Validates delayMs or deliverAt, and returns the delay in milliseconds, or NULL if neither is given.
CREATE FUNCTION queen.checked_delay(delay jsonb, deliver_at jsonb, called_at timestamptz)
    RETURNS numeric
    LANGUAGE plpgsql
AS $$
DECLARE
    stamp text := upper(deliver_at #>> '{}' COLLATE "C");
BEGIN
    IF deliver_at IS NULL THEN
        IF jsonb_typeof(delay) <> 'number' OR delay < '0' THEN
            PERFORM queen.refuse_value('options.delayMs must be a number of milliseconds, 0 or more');
        END IF;
        RETURN delay::numeric;
    ELSIF delay IS NOT NULL THEN
        PERFORM queen.refuse_value('options.delayMs and options.deliverAt cannot be used together');
    END IF;
    -- This form means the same under every DateStyle and TimeZone.
    IF stamp COLLATE "C" ~ '^[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9]{2}:[0-9]{2}(:[0-9]{2}([.][0-9]{1,9})?)?(Z|[+-][0-9]{2}(:?[0-9]{2})?)$' THEN
        BEGIN
            RETURN greatest(extract(epoch FROM replace(stamp, 'Z', '+00')::timestamptz - called_at) * 1000, 0);
        EXCEPTION WHEN data_exception THEN
            NULL;
        END;
    END IF;
    PERFORM queen.refuse_value('options.deliverAt must be an ISO 8601 time with a UTC offset, such as "2031-05-17T09:30:00Z"');
END $$;

-- A recent count of each tenant's timers, which spares delayed pushes from counting them for the quota.
CREATE UNLOGGED TABLE queen.timer_counts (
    tenant     uuid NOT NULL,
    timers     bigint NOT NULL,
    id_sum     bigint NOT NULL,
    counted_at timestamptz NOT NULL,
    PRIMARY KEY (tenant)
);

-- Raises if the queue is at its maxStoredBytes or the embedded disk is full, and otherwise counts the payloads.
CREATE FUNCTION queen.admit_push(owner uuid, queue text, payloads text[])
    RETURNS boolean
    LANGUAGE plpgsql
AS $$
DECLARE
    limited record;
BEGIN
    -- A dump can carry the row to an external server, where no broker would remove it.
    IF current_setting('regent.embedded', true) = 'on' THEN
        IF EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'disk_full') THEN
            RAISE EXCEPTION 'the database''s disk is almost full'
                USING ERRCODE = 'disk_full', HINT = 'Delete messages or free disk space.';
        END IF;
    END IF;
    SELECT q.id, q.max_stored_bytes INTO limited FROM queen.queues q WHERE q.tenant = owner AND q.name = queue;
    IF limited.max_stored_bytes > 0 THEN
        IF (SELECT u.measured_bytes + CASE WHEN u.counts_from < clock_timestamp() THEN u.accepted_bytes - u.accepted_before ELSE 0 END
            FROM queen.queue_usage u WHERE u.queue_id = limited.id) >= limited.max_stored_bytes
        THEN
            RAISE EXCEPTION 'queue "%" has reached its maxStoredBytes of %', queue, limited.max_stored_bytes
                USING ERRCODE = 'configuration_limit_exceeded', HINT = 'Delete messages or raise the limit.';
        END IF;
        INSERT INTO queen.queue_intake (queue_id, bytes) SELECT limited.id, coalesce(sum(octet_length(p) + 20), 0) FROM unnest(payloads) p;
    END IF;
    RETURN true;
END $$;

-- Raises if scheduling is paused, or if delayed messages would exceed the brokers' limits or the tenant's quota.
CREATE FUNCTION queen.admit_timers(tenant uuid, queue text, key text, payloads text[], delay_ms numeric, field text)
    RETURNS void
    LANGUAGE plpgsql
AS $$
DECLARE
    limits jsonb := queen.timer_limits();
    quota queen.kv_quota;
    horizon bigint;
    pending bigint;
    ids_used bigint;
BEGIN
    IF EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'timers_schedule_enabled' AND s.value -> 'enabled' = 'false') THEN
        RAISE EXCEPTION 'options.%: scheduling timers is paused by the operator', field USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    SELECT * INTO quota FROM queen.kv_quota q WHERE q.tenant = admit_timers.tenant;
    IF NOT FOUND AND tenant <> queen.default_tenant() AND (limits -> 'requireGrant')::boolean THEN
        RAISE EXCEPTION 'options.%: this tenant has no quota for keys and timers', field
            USING ERRCODE = 'insufficient_privilege', HINT = 'An operator must grant one, or set QUEEN_KV_REQUIRE_GRANT=false.';
    END IF;
    horizon := least((limits -> 'horizonSeconds')::bigint, quota.max_horizon_seconds);
    IF delay_ms > horizon * 1000 THEN
        PERFORM queen.refuse_value(format('options.%s may be at most %s seconds ahead', field, horizon));
    END IF;
    IF EXISTS (SELECT FROM unnest(payloads) p WHERE octet_length(p) > (limits -> 'payloadBytesMax')::bigint) THEN
        PERFORM queen.refuse_value(format('the payload of a delayed message may be at most %s bytes long', limits -> 'payloadBytesMax'));
    END IF;
    IF quota.max_timers IS NULL THEN
        RETURN;
    END IF;
    -- Every new timer takes an id from one of these sequences, so their growth is an upper bound of the timers added since a count. A
    -- count expires because it misses the timers that were uncommitted at the time.
    ids_used := (SELECT last_value + is_called::int FROM queen.row_ids) + (SELECT last_value + is_called::int FROM queen.staged_timers_id_seq);
    IF EXISTS (SELECT FROM queen.timer_counts c WHERE c.tenant = admit_timers.tenant
                 AND clock_timestamp() - c.counted_at BETWEEN interval '0' AND interval '10 seconds'
                 AND ids_used - c.id_sum BETWEEN 0 AND quota.max_timers - c.timers - cardinality(payloads)) THEN
        RETURN;
    END IF;
    pending := (SELECT count(*) FROM queen.timers t WHERE t.tenant = admit_timers.tenant)
        + (SELECT count(*) FROM queen.staged_timers s WHERE s.tenant = admit_timers.tenant);
    IF pending + cardinality(payloads) > quota.max_timers THEN
        -- The exact count is slower. The latest change of each timer decides whether it counts. The timer that this call replaces does not.
        SELECT count(*) FILTER (WHERE n.is_set AND (n.queue, n.key) IS DISTINCT FROM (admit_timers.queue, admit_timers.key)) INTO pending
        FROM (SELECT DISTINCT ON (a.queue, a.key) a.* FROM (
                SELECT t.queue, t.key, 0 AS id, true AS is_set FROM queen.timers t WHERE t.tenant = admit_timers.tenant
                UNION ALL
                SELECT s.queue, s.key, s.id, s.deliver_at IS NOT NULL FROM queen.staged_timers s WHERE s.tenant = admit_timers.tenant) a
              ORDER BY a.queue, a.key, a.id DESC) n;
        IF pending + cardinality(payloads) > quota.max_timers THEN
            RAISE EXCEPTION 'options.%: this tenant may have at most % pending timers', field, quota.max_timers
                USING ERRCODE = 'configuration_limit_exceeded';
        END IF;
    -- Saving the count must not make the application wait or fail, and needs a current snapshot. A small count is cheap to repeat.
    ELSIF pending >= 1000 AND current_setting('transaction_isolation') = 'read committed'
        AND pg_try_advisory_xact_lock(hashtextextended('timer count of ' || tenant, 0)) THEN
        INSERT INTO queen.timer_counts VALUES (admit_timers.tenant, pending, ids_used, clock_timestamp())
        ON CONFLICT ON CONSTRAINT timer_counts_pkey
        DO UPDATE SET timers = excluded.timers, id_sum = excluded.id_sum, counted_at = excluded.counted_at;
    END IF;
END $$;

-- Returns the limits on timers that the brokers have stored in system_state, or their defaults.
CREATE FUNCTION queen.timer_limits()
    RETURNS jsonb
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    RETURN coalesce((SELECT s.value FROM queen.system_state s WHERE s.key = 'timer_limits'),
                    '{"horizonSeconds": 157852800, "payloadBytesMax": 1048576, "requireGrant": true}');
END $$;

-- Generates the UUIDv7 of a delayed message, which sorts by due time and then by the time of the call.
CREATE FUNCTION queen.timer_message_id(due_at timestamptz, called_at timestamptz)
    RETURNS uuid
    LANGUAGE plpgsql
AS $$
DECLARE
    due bigint := extract(epoch FROM due_at) * 1000000;
    called bigint := extract(epoch FROM called_at) * 1000000;
BEGIN
    RETURN lpad(to_hex(due / 1000), 12, '0') || '7' || lpad(to_hex(due % 1000 * 4096 / 1000), 3, '0')
        || '8' || right(to_hex(called), 11) || left(gen_random_uuid()::text, 4);
END $$;

-- Notifies the brokers of staged rows at commit, unless a broker is already polling for them.
CREATE FUNCTION queen.ring()
    RETURNS void
    LANGUAGE plpgsql
AS $$
BEGIN
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;

-- Raises the error for a push from SQL to an encrypted queue.
CREATE FUNCTION queen.refuse_encrypted(queue text)
    RETURNS void
    LANGUAGE plpgsql
AS $$
BEGIN
    RAISE EXCEPTION 'queue "%" encrypts its messages, and queen.push would store them unencrypted', queue
        USING ERRCODE = 'feature_not_supported', HINT = 'Push to it over HTTP.';
END $$;

-- Raises invalid_parameter_value with the given message.
CREATE FUNCTION queen.refuse_value(message text)
    RETURNS void
    LANGUAGE plpgsql
AS $$
BEGIN
    RAISE EXCEPTION '%', message USING ERRCODE = 'invalid_parameter_value';
END $$;

-- Unused. Earlier versions of push and push_many called it to reject all options.
CREATE FUNCTION queen.refuse_options(options jsonb)
    RETURNS void
    LANGUAGE plpgsql
AS $$
BEGIN
    RAISE EXCEPTION 'this version knows no options, got %', options USING ERRCODE = 'invalid_parameter_value';
END $$;

-- Trigger: stops an older broker from storing a staged message without its headers.
CREATE FUNCTION queen.guard_staged_headers()
    RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    RAISE EXCEPTION 'this broker is too old to store a message with headers in queue "%"; an upgraded broker will store it', OLD.queue
        USING ERRCODE = 'feature_not_supported';
END $$;

-- =========================================================================================================================================
-- 8. Acks from SQL: internals
-- =========================================================================================================================================

-- Implements the ack of one message: checks the lease, finds the offset, and completes, retries or dead-letters it.
CREATE FUNCTION queen.ack_message(lease_id text, transaction_id text, status text, reason text, partition_id text, delay_ms bigint)
    RETURNS boolean
    LANGUAGE plpgsql
AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    partition_key bigint := partitions[1];
    group_key int;
    hash bytea;
    held record;
    policy record;
    target bigint;
    is_over boolean := true;
    skips_messages boolean;
    has_gap boolean := false;
BEGIN
    IF transaction_id IS NULL OR transaction_id = '' OR octet_length(transaction_id) > 1024 THEN
        RAISE EXCEPTION 'transaction_id must be 1 to 1024 bytes long; to acknowledge the whole batch, call queen.ack(lease_id)'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF status IS NULL OR status NOT IN ('completed', 'failed', 'retry', 'dlq') THEN
        RAISE EXCEPTION 'status must be completed, failed, retry or dlq, got %', coalesce(quote_literal(status), 'null')
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF delay_ms NOT BETWEEN 0 AND 2592000000 THEN
        RAISE EXCEPTION 'delay_ms must be from 0 to 2592000000 (30 days), got %', delay_ms USING ERRCODE = 'invalid_parameter_value';
    ELSIF partition_key IS NULL THEN
        IF queen.is_unordered_lease(lease_id) THEN
            RETURN queen.ack_delivery(owner, lease_id::uuid, queen.xxh3(convert_to(transaction_id, 'UTF8')), status, reason,
                                      queen.partition_in(partition_id::uuid), delay_ms);
        END IF;
        PERFORM queen.refuse_lease();
    END IF;
    IF partition_id IS NOT NULL THEN
        partition_key := queen.partition_in(partition_id::uuid);
        IF (partition_key = ANY (partitions)) IS NOT TRUE THEN
            PERFORM queen.refuse_lease();
        END IF;
    ELSIF cardinality(partitions) > 1 THEN
        RAISE EXCEPTION 'partition_id is required because the lease covers % partitions', cardinality(partitions)
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    group_key := queen.leased_group(partition_key, lease_id::uuid);
    -- The index is read backwards for the same reason as in queen.move_cursor.
    SELECT c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count, c.not_before INTO held
    FROM queen.log_consumers c
    WHERE c.partition_id = partition_key AND c.group_id BETWEEN group_key AND group_key AND c.worker_id = lease_id::uuid
      AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = c.group_id) = owner
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    SELECT g.name AS group_name, g.conflation, q.id AS queue_id, q.name AS queue_name, q.retry_limit, q.retry_delay,
           q.retry_backoff, q.retry_delay_max,
           q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters
    INTO policy FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = held.group_id;
    IF policy.queue_id IS NULL OR held.lease_expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    hash := queen.xxh3(convert_to(transaction_id, 'UTF8'));
    -- A conflating lease delivered only its last message.
    target := queen.first_offset_of(partition_key, hash, CASE WHEN policy.conflation THEN held.batch_end ELSE held.committed + 1 END, held.batch_end);
    skips_messages := target > held.committed + 1 AND NOT policy.conflation
        AND target > held.committed + 1 + cardinality(queen.hidden_offsets(partition_key, held.group_id, held.committed + 1, target - 1));
    -- If the id was already acknowledged in this batch and is not the next message, the call is a repeat. It must not skip ahead to
    -- a later message with the same id.
    IF target IS NULL OR skips_messages THEN
        IF (queen.offsets_of(partition_key, hash, coalesce(held.attempt_start, held.committed), held.committed)).lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        ELSIF target IS NULL THEN
            RAISE EXCEPTION 'unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers'
                USING ERRCODE = 'QL003', HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop them one at a time and call queen.ack(lease_id).';
        END IF;
    END IF;

    IF status = 'completed' THEN
        is_over := target >= held.batch_end;
        PERFORM queen.move_cursor(partition_key, held.group_id, target, 0, is_over, false, CASE WHEN NOT is_over THEN held.not_before END);
    ELSIF status = 'retry' OR status = 'failed' AND held.batch_retry_count < policy.retry_limit THEN
        -- Earlier messages that are not acknowledged will be delivered again. The caller may have applied their effects and may count
        -- on queen.ack(lease_id) to complete them, so that call must fail and roll the transaction back.
        has_gap := skips_messages;
        IF has_gap THEN
            PERFORM set_config('queen.leases_with_gaps', concat(current_setting('queen.leases_with_gaps', true), lease_id::uuid), true);
        END IF;
        PERFORM queen.move_cursor(partition_key, held.group_id, held.committed,
            held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END, true, true,
            CASE WHEN delay_ms = 0 THEN NULL
                 WHEN delay_ms > 0 THEN clock_timestamp() + make_interval(secs => delay_ms / 1000.0)
                 WHEN status = 'failed' AND policy.retry_delay > 0 THEN clock_timestamp()
                     + queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.batch_retry_count)
                 ELSE held.not_before END);
    ELSE
        IF status = 'dlq' OR policy.dead_letters THEN
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, reason,
                retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, policy.queue_id, p.id, target, policy.group_name, policy.queue_name, p.name,
                coalesce(nullif(ack_message.reason, ''), 'Retries exhausted'), held.batch_retry_count, s.base_offset, s.created_at, s.payload_bytes,
                s.frames
            FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN partition_key AND partition_key ORDER BY id DESC LIMIT 1) p
            CROSS JOIN LATERAL (
                SELECT * FROM queen.log_segments x WHERE x.partition_id = p.id AND x.base_offset <= target
                ORDER BY x.base_offset DESC LIMIT 1) s
            WHERE p.log_start <= target AND s.base_offset + s.message_count > target;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        PERFORM queen.move_cursor(partition_key, held.group_id, target, 0, true, true, NULL);
    END IF;
    IF is_over AND NOT has_gap AND cardinality(partitions) > 1 THEN
        INSERT INTO queen.settled_partitions VALUES (ack_message.lease_id::uuid, partition_key) ON CONFLICT DO NOTHING;
    END IF;
    PERFORM queen.ring();
    RETURN is_over;
END $$;

-- Updates a cursor that the transaction has locked, and records the ack in staged_acks.
CREATE FUNCTION queen.move_cursor(partition_id bigint, group_id integer, target bigint, retries integer, is_over boolean, comes_again boolean, not_before timestamptz)
    RETURNS void
    LANGUAGE plpgsql
AS $$
DECLARE
    previous record;
BEGIN
    SELECT c.ctid AS place, c.worker_id, c.committed INTO STRICT previous FROM queen.log_consumers c
    WHERE c.partition_id = move_cursor.partition_id AND c.group_id BETWEEN move_cursor.group_id AND move_cursor.group_id
    ORDER BY c.group_id DESC LIMIT 1;
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    VALUES (move_cursor.partition_id, move_cursor.group_id, previous.worker_id, move_cursor.is_over, move_cursor.comes_again,
            move_cursor.not_before, target - previous.committed);
    UPDATE queen.log_consumers c SET
        committed = target, total_consumed = c.total_consumed + (target - c.committed), batch_retry_count = retries,
        attempts = CASE WHEN c.attempt_end > target THEN c.attempts END,
        attempt_start = CASE WHEN c.attempt_end > target THEN c.attempt_start END,
        attempt_end = CASE WHEN c.attempt_end > target THEN c.attempt_end END,
        batch_end = CASE WHEN NOT move_cursor.is_over THEN c.batch_end END,
        worker_id = CASE WHEN NOT move_cursor.is_over THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT move_cursor.is_over THEN c.lease_expires_at END,
        lease_acquired_at = CASE WHEN move_cursor.not_before IS NOT NULL THEN clock_timestamp()
                                 WHEN NOT move_cursor.is_over THEN c.lease_acquired_at END,
        not_before = move_cursor.not_before
    WHERE c.ctid = previous.place;
END $$;

-- Acks made from SQL. Their cursors have already moved; a broker reads these rows to wake consumers and count the acks.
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
    PRIMARY KEY (writer, id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_cost_delay = 0);
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_acks FOR EACH STATEMENT
    EXECUTE FUNCTION queen.admit_application();
CREATE TRIGGER note_due AFTER DELETE ON queen.staged_acks FOR EACH ROW
    WHEN (old.not_before IS NOT NULL AND queen.is_unordered_lease(old.worker_id::text))
    EXECUTE FUNCTION queen.note_staged_due();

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

-- Trigger: deletes the rows of settled_partitions that belong to deleted leases.
CREATE FUNCTION queen.purge_settled_partitions()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    DELETE FROM queen.settled_partitions s WHERE s.lease_id = ANY (ARRAY(SELECT l.id FROM purged l));
    RETURN NULL;
END $$;

-- Returns the partition ids of a lease, or an empty array if the lease id is malformed or not in the table leases.
CREATE FUNCTION queen.lease_partitions(lease_id text)
    RETURNS bigint[]
    LANGUAGE plpgsql
    STABLE STRICT
AS $$
BEGIN
    IF lease_id !~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$' THEN
        RETURN '{}';
    ELSIF substr(lease_id, 16, 1) < '8' COLLATE "C" THEN
        RETURN ARRAY[queen.partition_in(lease_id::uuid)];
    END IF;
    RETURN coalesce((SELECT l.partition_ids FROM queen.leases l WHERE l.id = lease_id::uuid), '{}');
END $$;

-- Returns the lowest and highest offset in a range whose transaction id has the given hash.
CREATE FUNCTION queen.offsets_of(partition_id bigint, hash bytea, low bigint, high bigint, OUT lowest bigint, OUT highest bigint)
    RETURNS record
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    IF low > high THEN
        RETURN;
    END IF;
    SELECT min(t.start + n.nth), max(t.start + n.nth) INTO lowest, highest
    FROM (SELECT greatest(low, x.base_offset) AS start,
                 substring(x.hashes FROM (16 * greatest(low - x.base_offset, 0) + 1)::int
                                    FOR (16 * least(high - greatest(low, x.base_offset) + 1, length(x.hashes) / 16))::int) AS hashes
          FROM queen.log_txns x
          WHERE x.partition_id = offsets_of.partition_id AND x.base_offset <= high
            AND x.base_offset >= coalesce((SELECT f.base_offset FROM queen.log_txns f
                                           WHERE f.partition_id = offsets_of.partition_id AND f.base_offset <= low
                                           ORDER BY f.base_offset DESC LIMIT 1), low) OFFSET 0) t
    CROSS JOIN LATERAL generate_series(0, length(t.hashes) / 16 - 1) AS n (nth)
    WHERE position(hash IN t.hashes) > 0 AND substring(t.hashes FROM n.nth * 16 + 1 FOR 16) = hash;
END $$;

-- Returns the lowest offset in a range whose transaction id has the given hash, searching in growing steps.
CREATE FUNCTION queen.first_offset_of(partition_id bigint, hash bytea, low bigint, high bigint)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    step bigint := 4;
    lowest bigint;
BEGIN
    WHILE lowest IS NULL AND low <= high LOOP
        lowest := (queen.offsets_of(partition_id, hash, low, least(low + step - 1, high))).lowest;
        low := low + step;
        step := step * 4;
    END LOOP;
    RETURN lowest;
END $$;

-- Computes the delay before a failed message is redelivered, with the queue's backoff, its maximum and jitter.
CREATE FUNCTION queen.retry_wait(delay_ms integer, backoff double precision, delay_max_ms integer, failures_before integer)
    RETURNS interval
    LANGUAGE sql
RETURN make_interval(secs => ((LEAST(((delay_ms)::double precision * exp(LEAST(((failures_before)::double precision * ln(backoff)), (25)::double precision))), (COALESCE(NULLIF(delay_max_ms, 0), 2147483647))::double precision) * CASE WHEN (backoff > (1)::double precision) THEN ((1)::double precision - ((0.2)::double precision * random())) ELSE (1)::double precision END) / (1000)::double precision));

-- Raises QL001, the error for an invalid or expired lease.
CREATE FUNCTION queen.refuse_lease()
    RETURNS void
    LANGUAGE plpgsql
AS $$
BEGIN
    RAISE EXCEPTION 'invalid or expired lease' USING ERRCODE = 'QL001',
        DETAIL = 'The lease has ended or does not exist. Its messages may be delivered to another consumer, so this transaction must roll back.',
        HINT = CASE current_setting('transaction_isolation') WHEN 'read committed' THEN 'Roll back and pop again.'
                    ELSE 'Roll back and pop again. At this isolation level, the transaction must begin after the pop.' END;
END $$;

-- =========================================================================================================================================
-- 9. Keys, locks and timers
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
CREATE TRIGGER guard_firing AFTER DELETE OR UPDATE OF message_id ON queen.timers FOR EACH ROW
    WHEN (strpos(current_query(), 'SELECT message_id FROM free') > 0)
    EXECUTE FUNCTION queen.guard_timer_firing();
CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.timers REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT
    WHEN (current_setting('queen.locks_names', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.reject_duplicate_names();
CREATE TRIGGER reset_extras BEFORE UPDATE OF payload ON queen.timers FOR EACH ROW
    WHEN ((old.headers IS NOT NULL OR old.deduplicates) AND strpos(current_query(), 'repeat = excluded.repeat)') > 0)
    EXECUTE FUNCTION queen.reset_timer_extras();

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

-- Trigger: rejects duplicate keys and timers from statements that have not locked their names.
CREATE FUNCTION queen.reject_duplicate_names()
    RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET enable_indexscan TO 'on'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('names of ' || n.tenant, 0)) FROM (SELECT DISTINCT tenant FROM inserted ORDER BY 1) n;
    IF TG_TABLE_NAME = 'kv' THEN
        PERFORM FROM inserted n WHERE (SELECT count(*) FROM queen.kv k WHERE k.tenant = n.tenant AND k.ns = n.ns AND k.key = n.key) > 1;
    ELSE
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.timers t WHERE t.tenant = n.tenant AND t.queue = n.queue AND t.key = n.key) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    RETURN NULL;
END $$;

-- Trigger: stops an older broker from firing a timer that has headers, deduplication or a staged change.
CREATE FUNCTION queen.guard_timer_firing()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    IF OLD.headers IS NOT NULL OR OLD.deduplicates
        OR EXISTS (SELECT FROM queen.staged_timers s WHERE s.tenant = OLD.tenant AND s.queue = OLD.queue AND s.key = OLD.key) THEN
        RAISE EXCEPTION 'this broker is too old to fire timer "%" of queue "%"; an upgraded broker will fire it', OLD.key, OLD.queue
            USING ERRCODE = 'feature_not_supported';
    END IF;
    RETURN NULL;
END $$;

-- Trigger: clears the headers and the deduplication flag of a timer that an older broker replaces.
CREATE FUNCTION queen.reset_timer_extras()
    RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    NEW.headers := NULL;
    NEW.deduplicates := false;
    RETURN NEW;
END $$;

-- =========================================================================================================================================
-- 10. Streams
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
CREATE INDEX stream_shards_listing ON queen.stream_shards (state_id, wire_id);
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.stream_shards FOR EACH ROW
    EXECUTE FUNCTION queen.fence_shard();

-- The state ids of reset or deleted queries, whose rows the brokers are still deleting.
CREATE TABLE queen.stream_removals (
    state_id   bigint NOT NULL,
    dropped_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (state_id)
);

-- Trigger: deletes the stream queries that read a deleted queue, and schedules the removal of their state.
CREATE FUNCTION queen.delete_stream_queries()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    WITH deleted AS (DELETE FROM queen.stream_queries WHERE tenant = OLD.tenant AND source_queue = OLD.name RETURNING state_id)
    INSERT INTO queen.stream_removals (state_id) SELECT state_id FROM deleted;
    RETURN NULL;
END $$;

-- =========================================================================================================================================
-- 11. Retention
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
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05, autovacuum_vacuum_threshold = 2000);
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

-- Queues whose retention options have changed, so that their postponed entries in log_age_lists need a new check.
CREATE TABLE queen.retention_rechecks (
    queue_id  integer NOT NULL,
    queued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    after_at  timestamptz NOT NULL DEFAULT '-infinity'::timestamptz,
    after_id  bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (queue_id)
) WITH (vacuum_truncate = off);
CREATE INDEX retention_rechecks_next ON queen.retention_rechecks (queued_at);

-- Trigger: makes retention check a queue immediately when it is created, or its retention or deduplication changes.
CREATE FUNCTION queen.note_queue_windows()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    IF TG_OP = 'UPDATE' AND (OLD.retention_enabled, OLD.retention_seconds, OLD.completed_retention_seconds,
            OLD.max_wait_time_seconds, OLD.retention_sink_hold, OLD.retention_sink_hold_max_seconds)
        IS DISTINCT FROM (NEW.retention_enabled, NEW.retention_seconds, NEW.completed_retention_seconds,
            NEW.max_wait_time_seconds, NEW.retention_sink_hold, NEW.retention_sink_hold_max_seconds)
    THEN
        INSERT INTO queen.retention_rechecks (queue_id) VALUES (NEW.id)
        ON CONFLICT (queue_id) DO UPDATE SET after_at = excluded.after_at, after_id = excluded.after_id;
    END IF;
    INSERT INTO queen.retention_queues (queue_id, kind, check_at)
    VALUES (NEW.id, 0, clock_timestamp()), (NEW.id, 1, clock_timestamp())
    ON CONFLICT (queue_id, kind) DO UPDATE SET check_at = excluded.check_at;
    RETURN NULL;
END $$;

-- Partitions that were left without segments, and are candidates for deletion.
CREATE TABLE queen.empty_partitions (
    partition_id bigint NOT NULL,
    look_at      timestamptz NOT NULL,
    PRIMARY KEY (partition_id)
) WITH (vacuum_truncate = off);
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

-- Always empty. No release writes to it. A trigger redirects any row to log_age_lists.
CREATE TABLE queen.log_ages (
    partition_id bigint NOT NULL,
    oldest_at    timestamptz NOT NULL,
    queue_id     integer NOT NULL,
    kind         smallint NOT NULL,
    PRIMARY KEY (partition_id, kind),
    CHECK (kind = ANY (ARRAY[0, 1]))
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05, autovacuum_vacuum_threshold = 2000);
CREATE TRIGGER log_ages_listed BEFORE INSERT ON queen.log_ages FOR EACH ROW
    EXECUTE FUNCTION queen.list_age();

-- Trigger: turns a row for log_ages into a row of log_age_lists.
CREATE FUNCTION queen.list_age()
    RETURNS trigger
    LANGUAGE plpgsql
AS $$
BEGIN
    INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
    VALUES (NEW.kind, NEW.queue_id, NEW.oldest_at, ARRAY[NEW.partition_id]);
    RETURN NULL;
END $$;

-- =========================================================================================================================================
-- 12. Erasure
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
    PRIMARY KEY (id),
    CHECK (phase = ANY (ARRAY['sources', 'log', 'done', 'message', 'removed']))
) WITH (vacuum_truncate = off);
CREATE INDEX erasures_by_name ON queen.erasures (tenant, queue, partition, erased_at);
CREATE INDEX erasures_by_phase ON queen.erasures (phase, erased_at);

-- Records an erasure, and deletes rows of erasures that are no longer needed.
CREATE FUNCTION queen.begin_erasure(erasure uuid, owner uuid, queue_key text, partition_key text, message_key text)
    RETURNS void
    LANGUAGE plpgsql
AS $$
BEGIN
    PERFORM set_config('lock_timeout', '500ms', true);
    -- A tenant move waits for the transactions that have locked rows of this table.
    PERFORM FROM queen.queues WHERE tenant = owner AND name = queue_key FOR KEY SHARE;
    PERFORM queen.check_tenant(owner, false);
    DELETE FROM queen.erasures WHERE ctid = ANY (ARRAY (
        SELECT ctid FROM queen.erasures WHERE phase = CASE WHEN message_key IS NULL THEN 'done' ELSE 'removed' END
          AND erased_at < now() - CASE WHEN message_key IS NULL THEN interval '1 year' ELSE interval '7 days' END
        ORDER BY erased_at LIMIT 10 FOR UPDATE SKIP LOCKED));
    -- The new row makes earlier ones redundant, unless a request is still waiting for their counts.
    DELETE FROM queen.erasures WHERE message_key IS NULL AND ctid = ANY (ARRAY (
        SELECT ctid FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition = partition_key UNION ALL
        SELECT ctid FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition IS NULL AND partition_key IS NULL LIMIT 1000))
      AND stepped_at IS NULL AND now() - erased_at > interval '10 minutes';
    PERFORM pg_advisory_xact_lock(1380404580, hashtext(owner::text));
    INSERT INTO queen.erasures (id, tenant, queue, partition, txn, phase)
    VALUES (erasure, owner, queue_key, partition_key, message_key, CASE WHEN message_key IS NULL THEN 'sources' ELSE 'message' END);
END $$;

-- Returns the erasures and removals that apply to the spooled messages of a partition.
CREATE FUNCTION queen.erasures_since(owner uuid, queue_key text, partition_key text, since timestamptz)
    RETURNS TABLE(message_key text, cutoff timestamptz)
    LANGUAGE plpgsql
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404580, hashtext(owner::text));
    -- A time in the future comes from a wrong clock, and would drop later pushes.
    RETURN QUERY SELECT txn, max(erased_at) FROM (
        SELECT txn, erased_at FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition = partition_key UNION ALL
        SELECT txn, erased_at FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition IS NULL) e
    WHERE erased_at > since AND erased_at <= clock_timestamp() GROUP BY txn;
END $$;

-- Runs one short step of an erasure.
CREATE FUNCTION queen.step_erasure(erasure uuid, is_awaited boolean, listed bigint[], wire_ids uuid[], OUT e queen.erasures, OUT of_queue integer, OUT has_progressed boolean, OUT released_partitions bigint[], OUT released_groups integer[])
    RETURNS record
    LANGUAGE plpgsql
AS $$
DECLARE
    pending_max constant int := 200;
    rows_left bigint := 2000;
    done record;
    page record;
    address tid;
    awaited bigint := listed[1 + floor(random() * cardinality(listed))];
    -- A step that waits for locks must not keep its other partitions locked for long.
    deadline timestamptz;
BEGIN
    released_partitions := '{}';
    released_groups := '{}';
    SELECT * INTO e FROM queen.erasures WHERE id = erasure FOR UPDATE;
    SELECT id INTO of_queue FROM queen.queues WHERE tenant = e.tenant AND name = e.queue FOR KEY SHARE;
    PERFORM queen.check_tenant(e.tenant, false);
    has_progressed := e.phase <> 'log' OR listed <> e.pending;

    IF e.phase = 'sources' THEN
        SELECT * INTO done FROM queen.erase_sources(e.tenant, e.queue, e.partition, NULL, e.erased_at, e.after);
        e.messages := e.messages + done.messages;
        e.dead_letters := e.dead_letters + done.dead_letters;
        e.timers := e.timers + done.timers;
        e.after := done.after;
        e.phase := CASE WHEN e.after IS NULL THEN 'log' ELSE e.phase END;
        -- A later cutoff also covers the timers that fired, and the messages that were stored or replayed, during this phase.
        IF e.phase = 'log' AND is_awaited THEN
            SELECT clock_timestamp(), pg_current_snapshot() INTO e.erased_at, e.snapshot;
        END IF;
    ELSIF NOT has_progressed THEN
        -- A busy partition is nearly always locked, so each step queues for one partition before it holds any.
        BEGIN
            PERFORM set_config('lock_timeout', '500ms', true);
            PERFORM FROM queen.log_partitions WHERE id BETWEEN awaited AND awaited ORDER BY id DESC LIMIT 1 FOR UPDATE;
        EXCEPTION WHEN lock_not_available THEN
        END;
        PERFORM set_config('lock_timeout', '100ms', true);
        deadline := clock_timestamp() + interval '50 milliseconds';
        FOR n IN 1..cardinality(listed) LOOP
            EXIT WHEN rows_left <= 0 OR has_progressed AND clock_timestamp() > deadline;
            SELECT ctid INTO address FROM queen.log_partitions WHERE id BETWEEN listed[n] AND listed[n]
            ORDER BY id DESC LIMIT 1 FOR UPDATE SKIP LOCKED;
            IF FOUND THEN
                done := queen.erase_from_partition(e, address, wire_ids[n], rows_left);
                rows_left := rows_left - done.work;
                e.messages := e.messages + done.messages;
                e.dead_letters := e.dead_letters + done.dead_letters;
                released_groups := released_groups || done.released;
                released_partitions := released_partitions || array_fill(listed[n], ARRAY[cardinality(done.released)]);
                has_progressed := has_progressed OR done.work > 0;
                CONTINUE WHEN NOT done.is_finished;
            ELSE
                CONTINUE WHEN EXISTS (SELECT FROM queen.log_partitions WHERE id = listed[n]);
            END IF;
            e.pending := array_remove(e.pending, listed[n]);
            e.partitions := e.partitions + 1;
            has_progressed := true;
        END LOOP;
    END IF;

    IF e.phase = 'log' THEN
        SELECT array_agg(id) AS ids, max(name) AS last INTO page FROM (
            SELECT id, name FROM queen.log_partitions WHERE queue_id = of_queue AND name = e.partition AND e.after IS NULL
            UNION ALL
            (SELECT id, name FROM queen.log_partitions WHERE queue_id = of_queue AND e.partition IS NULL AND name >= coalesce(e.after, '')
               AND name IS DISTINCT FROM e.after ORDER BY name LIMIT pending_max - cardinality(e.pending))) p;
        e.pending := e.pending || page.ids;
        e.after := coalesce(page.last, e.after);
        e.phase := CASE WHEN e.pending = '{}' THEN 'done' ELSE e.phase END;
    END IF;
    UPDATE queen.erasures SET erased_at = e.erased_at, snapshot = e.snapshot, phase = e.phase, after = e.after, pending = e.pending,
        stepped_at = CASE WHEN e.phase <> 'done' THEN clock_timestamp() END,
        partitions = e.partitions, messages = e.messages, dead_letters = e.dead_letters, timers = e.timers
    WHERE id = erasure;
END $$;

-- Deletes a batch of the staged rows, dead letters or timers that could still enter the log.
CREATE FUNCTION queen.erase_sources(owner uuid, queue_key text, partition_key text, message_key text, cutoff timestamptz, INOUT after text, OUT messages bigint, OUT dead_letters bigint, OUT timers bigint)
    RETURNS record
    LANGUAGE plpgsql
AS $$
DECLARE
    rows_max constant int := 1000;
    of_queue int;
    of_partition bigint;
    ids bigint[];
    letter_ids uuid[];
    keys text[];
    staged record;
BEGIN
    PERFORM set_config('lock_timeout', '500ms', true);
    SELECT id INTO of_queue FROM queen.queues WHERE tenant = owner AND name = queue_key FOR KEY SHARE;
    PERFORM queen.check_tenant(owner, false);
    after := coalesce(after, '');
    messages := 0;
    dead_letters := 0;
    timers := 0;

    -- Each call locks rows of one kind only, because a push that waits for one of them holds up the pushes to other queues.
    ids := ARRAY (SELECT id FROM queen.staged_messages WHERE id > 0 AND tenant = owner AND queue = queue_key
                    AND (partition_key IS NULL OR partition = partition_key) AND (message_key IS NULL OR transaction_id = message_key)
                    AND queen.precedes(staged_at, cutoff) ORDER BY id LIMIT rows_max);
    IF ids <> '{}' THEN
        DELETE FROM queen.staged_messages WHERE id = ANY (ids);
        GET DIAGNOSTICS messages = ROW_COUNT;
        RETURN;
    END IF;

    FOR staged IN
        SELECT id, key, staged_at FROM queen.staged_timers WHERE tenant = owner AND queue = queue_key AND deliver_at IS NOT NULL
          AND (partition_key IS NULL OR partition = partition_key)
          AND (message_key IS NULL OR coalesce(transaction_id, message_id::text) = message_key)
          AND queen.precedes(staged_at, cutoff) ORDER BY key LIMIT rows_max
    LOOP
        -- The timer that this change has replaced must not come back.
        DELETE FROM queen.timers WHERE tenant = owner AND queue = queue_key AND key = staged.key AND updated_at <= staged.staged_at;
        DELETE FROM queen.staged_timers WHERE tenant = owner AND queue = queue_key AND key = staged.key AND id + 0 <= staged.id;
        timers := timers + FOUND::int;
    END LOOP;
    IF FOUND THEN
        RETURN;
    END IF;

    IF partition_key IS NULL THEN
        letter_ids := ARRAY (SELECT id FROM queen.dead_letters WHERE queue_id = of_queue AND queen.precedes(failed_at, cutoff)
                             ORDER BY failed_at, id LIMIT rows_max);
    ELSE
        SELECT id INTO of_partition FROM queen.log_partitions WHERE queue_id = of_queue AND name = partition_key;
        letter_ids := ARRAY (SELECT id FROM queen.dead_letters WHERE partition_id = of_partition AND queen.precedes(failed_at, cutoff)
                               AND queen.is_letter_of(message_key, transaction_id, headers) LIMIT rows_max);
    END IF;
    IF letter_ids <> '{}' THEN
        DELETE FROM queen.dead_letters WHERE id = ANY (letter_ids);
        GET DIAGNOSTICS dead_letters = ROW_COUNT;
        RETURN;
    END IF;

    -- No index finds the timers of a partition, so each call reads one page of the queue's timers.
    keys := ARRAY (SELECT key FROM queen.timers WHERE tenant = owner AND queue = queue_key AND key > after ORDER BY key LIMIT 2 * rows_max);
    DELETE FROM queen.timers WHERE tenant = owner AND queue = queue_key AND key BETWEEN keys[1] AND keys[cardinality(keys)]
      AND (partition_key IS NULL OR partition = partition_key) AND (message_key IS NULL OR txn = message_key AND repeat IS NULL)
      AND queen.precedes(updated_at, cutoff);
    GET DIAGNOSTICS timers = ROW_COUNT;
    after := keys[2 * rows_max];
END $$;

-- Deletes a batch of one partition's rows from before the cutoff, and moves its cursors past them.
CREATE FUNCTION queen.erase_from_partition(e queen.erasures, address tid, wire_id uuid, rows_max bigint, OUT is_finished boolean, OUT work bigint, OUT messages bigint, OUT dead_letters bigint, OUT released integer[])
    RETURNS record
    LANGUAGE plpgsql
AS $$
DECLARE
    -- After a step back of the clock, only the snapshot tells which segments are older.
    since constant timestamptz := CASE WHEN e.erased_at <= clock_timestamp() THEN e.erased_at ELSE '-infinity' END;
    p record;
    c record;
    has record;
    last bigint;
    segments_end bigint;
    hashes_end bigint;
    deleted bigint;
BEGIN
    SELECT * INTO p FROM queen.log_partitions WHERE ctid = address;
    -- Commit times can be ahead of the clock, and transaction ids mean nothing in restored rows, so either test is enough.
    last := CASE WHEN p.last_write_at < since THEN p.last_offset
                 ELSE greatest(queen.last_skipped(p.id, p.log_start, p.last_offset, since, e.snapshot, e.origin),
                               queen.last_skipped(p.id, p.log_start, p.last_offset, since, NULL, NULL)) END;
    is_finished := true;
    dead_letters := 0;
    released := '{}';

    -- A locked cursor is left for a later step, because an application that calls queen.ack can hold it for long.
    FOR c IN SELECT ctid, * FROM queen.log_consumers WHERE partition_id = p.id AND committed < last LOOP
        PERFORM FROM queen.log_consumers WHERE ctid = c.ctid FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            UPDATE queen.log_consumers SET committed = last,
                total_consumed = coalesce(total_consumed, committed + 1) + CASE WHEN handed_out > committed THEN least(handed_out, last) - committed ELSE 0 END,
                batch_retry_count = 0, attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL, not_before = NULL,
                batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL,
                handed_out = CASE WHEN handed_out > last THEN handed_out END, handed_at = CASE WHEN handed_out > last THEN handed_at END,
                next_due = CASE WHEN handed_out > last THEN next_due END
            WHERE ctid = c.ctid;
        END IF;
        IF NOT FOUND THEN
            is_finished := false;
        ELSIF num_nonnulls(c.worker_id, c.not_before, c.handed_out) > 0 THEN
            released := released || c.group_id;
        END IF;
    END LOOP;

    WITH gone AS (
        DELETE FROM queen.log_segments WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM (SELECT ctid, sum(1 + payload_bytes / 4096) OVER (ORDER BY base_offset) - payload_bytes / 4096 AS nth
                              FROM queen.log_segments WHERE partition_id = p.id AND base_offset BETWEEN p.log_start AND last
                              ORDER BY base_offset LIMIT rows_max) s WHERE nth <= rows_max))
        RETURNING base_offset + message_count AS next, payload_bytes)
    SELECT coalesce(max(next), last + 1), coalesce(sum(1 + payload_bytes / 4096), 0) INTO segments_end, work FROM gone;
    WITH gone AS (
        DELETE FROM queen.log_txns WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.log_txns WHERE partition_id = p.id AND base_offset >= p.txns_start AND base_offset < segments_end
            ORDER BY base_offset LIMIT rows_max))
        RETURNING base_offset + octet_length(hashes) / 16 AS next)
    SELECT coalesce(max(next), greatest(segments_end, p.txns_start)), work + count(*) INTO hashes_end, work FROM gone;
    messages := segments_end - p.log_start;
    DELETE FROM queen.send_keys WHERE partition_id = p.id AND log_offset < segments_end;
    IF messages > 0 OR hashes_end > p.txns_start THEN
        UPDATE queen.log_partitions SET log_start = segments_end, txns_start = hashes_end WHERE ctid = address;
    END IF;
    IF messages > 0 AND segments_end > p.last_offset THEN
        INSERT INTO queen.empty_partitions VALUES (p.id, clock_timestamp() + interval '1 day') ON CONFLICT DO NOTHING;
    END IF;

    -- One snapshot covers all tables, because a delivery can become a staged letter, and that a dead letter.
    SELECT ARRAY (SELECT ctid FROM queen.deliveries WHERE partition_id = p.id AND log_offset <= last LIMIT rows_max) AS deliveries,
        ARRAY (SELECT id FROM queen.staged_letters WHERE partition_id = p.id AND log_offset <= last ORDER BY id LIMIT rows_max) AS staged,
        ARRAY (SELECT id FROM queen.dead_letters WHERE partition_id = p.id AND log_offset <= last
                 AND (log_offset >= 0 OR queen.precedes(failed_at, e.erased_at)) LIMIT rows_max) AS letters,
        ARRAY (SELECT ctid FROM queen.message_events WHERE partition_id = p.id AND queen.precedes(at, e.erased_at) LIMIT rows_max) AS events,
        ARRAY (SELECT id FROM queen.traces WHERE partition = wire_id AND tenant = e.tenant AND queen.precedes(created_at, e.erased_at)
               LIMIT rows_max / 20 + 1) AS traces,
        ARRAY (SELECT state_id FROM queen.stream_shards WHERE partition_id = p.id AND last >= 0) AS states
    INTO has;
    IF has.deliveries <> '{}' OR has.staged <> '{}' OR has.letters <> '{}' OR has.events <> '{}' OR has.traces <> '{}' THEN
        is_finished := false;
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.deliveries WHERE ctid = ANY (has.deliveries) FOR UPDATE SKIP LOCKED));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        DELETE FROM queen.staged_letters WHERE id = ANY (has.staged);
        DELETE FROM queen.dead_letters WHERE id = ANY (has.letters);
        GET DIAGNOSTICS dead_letters = ROW_COUNT;
        DELETE FROM queen.message_events WHERE ctid = ANY (has.events);
        PERFORM queen.delete_traces(has.traces);
        work := work + deleted + dead_letters + cardinality(has.staged) + cardinality(has.events) + 20 * cardinality(has.traces);
    END IF;
    is_finished := is_finished AND least(segments_end, hashes_end) > last;

    -- Stream state goes last and all at once, since no cutoff can divide it. A worker that has read it must lose its lease, or it
    -- would write the state back.
    IF is_finished AND has.states <> '{}' THEN
        WITH ended AS (
            UPDATE queen.log_consumers SET batch_end = NULL, worker_id = NULL, lease_expires_at = NULL
            WHERE partition_id = p.id AND worker_id IS NOT NULL AND (SELECT name FROM queen.consumer_groups WHERE id = group_id) IN (
                SELECT consumer_group FROM queen.stream_queries WHERE tenant = e.tenant AND state_id = ANY (has.states))
            RETURNING group_id)
        SELECT released || array_agg(group_id) INTO released FROM ended;
        DELETE FROM queen.stream_shards WHERE partition_id = p.id;
        DELETE FROM queen.stream_state WHERE partition_id = p.id;
        GET DIAGNOSTICS deleted = ROW_COUNT;
        work := work + deleted;
    END IF;
END $$;

-- Whether a row was written before a cutoff.
CREATE FUNCTION queen.precedes(written_at timestamptz, cutoff timestamptz)
    RETURNS boolean
    LANGUAGE sql
RETURN ((cutoff IS NULL) OR (written_at <= cutoff) OR (written_at > clock_timestamp()));

-- Whether a dead letter belongs to a message or to a replayed copy of it.
CREATE FUNCTION queen.is_letter_of(message_key text, transaction_id text, headers text)
    RETURNS boolean
    LANGUAGE sql
    STABLE
RETURN ((message_key IS NULL) OR (transaction_id = message_key) OR (strpos(headers, ('"queen-original-transaction-id":' || (to_json(message_key))::text)) > 0));

-- Deletes traces with their names, and corrects the totals.
CREATE FUNCTION queen.delete_traces(ids uuid[])
    RETURNS void
    LANGUAGE plpgsql
AS $$
DECLARE
    n record;
BEGIN
    FOR n IN
        WITH gone AS (DELETE FROM queen.traces WHERE id = ANY (ids) RETURNING id, tenant, created_at, transaction_id, names)
        SELECT id, tenant, created_at, transaction_id, name FROM gone, unnest(names) AS name ORDER BY name COLLATE "C"
    LOOP
        DELETE FROM queen.trace_names WHERE tenant = n.tenant AND name = n.name AND created_at = n.created_at AND trace_id = n.id;
        UPDATE queen.trace_totals SET trace_count = trace_count - 1, message_count = message_count - (NOT EXISTS (
            SELECT FROM queen.trace_names o
            WHERE o.tenant = n.tenant AND md5(o.name) = md5(n.name) AND md5(o.transaction_id) = md5(n.transaction_id)))::int
        WHERE tenant = n.tenant AND name = n.name;
        DELETE FROM queen.trace_totals WHERE tenant = n.tenant AND name = n.name AND trace_count <= 0;
    END LOOP;
END $$;

-- Hides a removed message from all groups, and deletes its retry state and dead letters.
CREATE FUNCTION queen.hide_message(part bigint, target bigint, OUT released integer[], OUT dead_letters bigint)
    RETURNS record
    LANGUAGE plpgsql
AS $$
DECLARE
    stored_from constant bigint := (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1);
BEGIN
    -- The retry state belongs to the first message that the group can receive, or with conflation to the last that it has received.
    WITH reset AS (
        UPDATE queen.log_consumers c SET batch_retry_count = 0, not_before = NULL
        WHERE partition_id = part AND committed < target AND (batch_retry_count > 0 OR not_before IS NOT NULL)
          AND queen.hidden_offsets(part, group_id, target, target) = '{}'
          AND CASE WHEN (SELECT conflation FROM queen.consumer_groups WHERE id = group_id) THEN attempt_end = target
                   ELSE target = greatest(committed + 1, stored_from)
                       + cardinality(queen.hidden_offsets(part, group_id, greatest(committed + 1, stored_from), target - 1)) END
        RETURNING group_id),
    -- A live lease stays, so that its consumer can still acknowledge the whole batch.
    finished AS (
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT d.ctid FROM queen.log_consumers c, LATERAL (
                SELECT ctid FROM queen.deliveries WHERE partition_id = part AND group_id = c.group_id AND log_offset = target
                  AND (lease_id IS NULL OR due_at <= clock_timestamp()) OFFSET 0) d
            WHERE c.partition_id = part))
        RETURNING group_id)
    SELECT ARRAY (SELECT * FROM reset UNION SELECT * FROM finished) INTO released;

    INSERT INTO queen.group_replays (partition_id, log_offset, group_name, leased_to, lease_ids)
    SELECT part, target, '', array_agg(group_id), array_agg(worker_id) FROM queen.log_consumers
    WHERE partition_id = part AND target BETWEEN committed + 1 AND batch_end AND lease_expires_at > now()
      AND queen.hidden_offsets(part, group_id, target, target) = '{}'
    ON CONFLICT (partition_id, log_offset) DO UPDATE
    SET group_name = '', leased_to = excluded.leased_to, lease_ids = excluded.lease_ids, noted_at = now(), check_at = now();

    DELETE FROM queen.staged_letters WHERE id = ANY (ARRAY (
        SELECT id FROM queen.staged_letters WHERE partition_id = part AND log_offset = target ORDER BY id));
    DELETE FROM queen.dead_letters WHERE partition_id = part AND log_offset = target;
    GET DIAGNOSTICS dead_letters = ROW_COUNT;
END $$;

-- Trigger: deletes a new dead letter whose message has been removed.
CREATE FUNCTION queen.drop_removed_letter()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    IF EXISTS (SELECT FROM queen.group_replays WHERE partition_id = NEW.partition_id AND log_offset = NEW.log_offset AND group_name = '') THEN
        DELETE FROM queen.dead_letters WHERE id = NEW.id;
    END IF;
    RETURN NULL;
END $$;

-- =========================================================================================================================================
-- 13. Brokers and their spools
-- =========================================================================================================================================

-- The brokers that use this database, with their last heartbeat, version and capabilities.
CREATE UNLOGGED TABLE queen.brokers (
    id                  uuid NOT NULL,
    name                text NOT NULL,
    last_seen           timestamptz NOT NULL,
    version             text,
    knows_group_replays boolean NOT NULL DEFAULT false,
    present_since       timestamptz,
    knows_tenant_states boolean NOT NULL DEFAULT false,
    knows_job_queues    boolean NOT NULL DEFAULT false,
    uses_reported_at    timestamptz,
    serving_since       timestamptz,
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

-- Each broker's waiting pops and recent late acks, by consumer group.
CREATE UNLOGGED TABLE queen.consumer_reports (
    broker_id uuid NOT NULL,
    group_ids integer[] NOT NULL,
    waiting   bigint[] NOT NULL,
    late_acks bigint[] NOT NULL,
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

-- The disk spools that may hold messages for this database. The row of a broker that was killed stays.
CREATE TABLE queen.spools (
    id          uuid NOT NULL,
    broker_id   uuid NOT NULL,
    broker_name text NOT NULL,
    directory   text NOT NULL,
    confirmed   uuid[] NOT NULL DEFAULT '{}'::uuid[],
    PRIMARY KEY (id)
);

-- How far each spool file has been stored, per partition name, so that no message is stored twice after a crash.
CREATE TABLE queen.spool_positions (
    spool     uuid NOT NULL,
    tenant    uuid NOT NULL DEFAULT queen.default_tenant(),
    queue     text COLLATE "C" NOT NULL,
    partition text COLLATE "C" NOT NULL,
    position  bigint NOT NULL,
    PRIMARY KEY (spool, tenant, queue, partition)
);

-- The predecessor of spool_positions, by partition id. Only older brokers insert rows, and current brokers still read them.
CREATE TABLE queen.spool_marks (
    spool        uuid NOT NULL,
    partition_id bigint NOT NULL,
    position     bigint NOT NULL,
    PRIMARY KEY (spool, partition_id)
);

-- =========================================================================================================================================
-- 14. The database's clock
-- =========================================================================================================================================

-- The latest reading of the database's clock, its last step back, and when stored times are next repaired.
CREATE TABLE queen.clock (
    one       boolean NOT NULL DEFAULT true,
    seen_at   timestamptz NOT NULL,
    gap_from  timestamptz,
    gap_until timestamptz,
    back_from timestamptz,
    back_to   timestamptz,
    repair_at timestamptz,
    repairs   bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (one),
    CHECK (one)
);

-- Transaction ids with their times, recorded from a step back until the clock has caught up.
CREATE TABLE queen.clock_marks (
    writer xid8 NOT NULL,
    at     timestamptz NOT NULL,
    PRIMARY KEY (writer)
);

-- Returns the time from which retention counts the age of a row that is dated in the future.
CREATE FUNCTION queen.aged_from(created_at timestamptz, row_xmin xid)
    RETURNS timestamptz
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    row_writer xid8 := greatest(pg_current_xact_id()::text::bigint - age(row_xmin), 0)::text::xid8;
BEGIN
    RETURN least(created_at, statement_timestamp(),
        (SELECT m.at FROM queen.clock_marks m WHERE m.writer > row_writer AND m.xmin = m.writer::xid ORDER BY m.writer LIMIT 1));
END $$;

-- =========================================================================================================================================
-- 15. Tenants and their limits
-- =========================================================================================================================================

-- Returns the tenant of requests that name none.
CREATE FUNCTION queen.default_tenant()
    RETURNS uuid
    LANGUAGE sql
    IMMUTABLE PARALLEL SAFE
RETURN '00000000-0000-0000-0000-000000000001'::uuid;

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
-- 16. Imports and tenant moves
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

-- Raises unless a broker may write a tenant's rows. Returns true if the tenant is fenced and an import or purge is writing.
CREATE FUNCTION queen.check_tenant(tenant uuid, is_deletion boolean)
    RETURNS boolean
    LANGUAGE plpgsql
    STABLE
AS $$
DECLARE
    state text;
BEGIN
    SELECT s.state INTO state FROM queen.tenant_states s WHERE s.tenant = check_tenant.tenant;
    IF state IS NULL OR state = 'draining' THEN
        RETURN false;
    END IF;
    -- An import or a purge sets this variable while it has the state locked.
    IF current_setting('queen.unfenced_tenant', true) IS DISTINCT FROM tenant::text
       OR NOT (state = 'importing' OR is_deletion AND state IN ('moved', 'discarded')) THEN
        PERFORM queen.refuse_tenant(tenant, state);
    END IF;
    RETURN true;
END $$;

-- Applies check_tenant to a queue's tenant. Writes to partitions and cursors call it if the column fenced is true.
CREATE FUNCTION queen.check_queue(queue_id integer)
    RETURNS boolean
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    PERFORM queen.check_tenant((SELECT q.tenant FROM queen.queues q WHERE q.id = queue_id), false);
    RETURN true;
END $$;

-- Raises RG421 for a tenant that has moved away, and RG429 for a tenant whose writes are held.
CREATE FUNCTION queen.refuse_tenant(tenant uuid, state text)
    RETURNS void
    LANGUAGE plpgsql
    STABLE
AS $$
BEGIN
    IF state = 'moved' THEN
        RAISE EXCEPTION 'tenant % has moved to another database', tenant
            USING ERRCODE = 'RG421', HINT = 'Connect to the database of the cell that now has the tenant.';
    END IF;
    RAISE EXCEPTION 'tenant % is being moved, and its writes are held', tenant
        USING ERRCODE = 'RG429', HINT = 'Run the transaction again in a second.';
END $$;

-- Trigger: rejects the writes of a fenced tenant to a table that has the column tenant.
CREATE FUNCTION queen.fence_row()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
DECLARE
    owner uuid := coalesce(NEW.tenant, OLD.tenant);
    ignored text;
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_states s WHERE s.tenant = owner) THEN
        -- The dead letters of a deleted queue are no longer the tenant's data.
        IF TG_TABLE_NAME = 'dead_letters' AND TG_OP = 'DELETE' THEN
            IF NOT EXISTS (SELECT FROM queen.queues q WHERE q.id = OLD.queue_id) THEN
                RETURN OLD;
            END IF;
        END IF;
        PERFORM queen.check_tenant(owner, TG_OP = 'DELETE');
    ELSE
        -- An assignment is cheaper than PERFORM. Rolling back to a savepoint undoes the setting together with the table lock.
        ignored := set_config('queen.checked_tenant', owner::text, true);
    END IF;
    RETURN CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
END $$;

-- Trigger: rejects the writes of a fenced tenant to queues, and sets the column fenced.
CREATE FUNCTION queen.fence_queue()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    NEW.fenced := queen.check_tenant(NEW.tenant, false);
    RETURN NEW;
END $$;

-- Trigger: rejects the writes of a fenced tenant to consumer_groups, and sets the column fenced.
CREATE FUNCTION queen.fence_group()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
DECLARE
    owner uuid := (SELECT q.tenant FROM queen.queues q WHERE q.id = coalesce(NEW.queue_id, OLD.queue_id));
BEGIN
    IF TG_OP = 'DELETE' THEN
        PERFORM queen.check_tenant(owner, true);
        RETURN OLD;
    END IF;
    NEW.fenced := queen.check_tenant(owner, false);
    RETURN NEW;
END $$;

-- Trigger: rejects the writes of a fenced tenant to stream state.
CREATE FUNCTION queen.fence_shard()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
DECLARE
    shard queen.stream_shards := CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_states s WHERE NOT s.purged) THEN
        PERFORM queen.check_queue((SELECT p.queue_id FROM queen.log_partitions p WHERE p.id = shard.partition_id))
        WHERE NOT EXISTS (SELECT FROM queen.stream_removals r WHERE r.state_id = shard.state_id);
    END IF;
    RETURN shard;
END $$;

-- Trigger: rejects calls of the SQL interface during a move, and takes a lock by which a move finds open transactions.
CREATE FUNCTION queen.admit_application()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
DECLARE
    owner uuid;
    state text;
    fence xid8;
BEGIN
    -- An import stages rows for a tenant other than that of its role. The triggers on its other tables fence it.
    IF current_setting('queen.unfenced_tenant', true) <> '' THEN
        IF has_table_privilege(session_user, 'queen.tenant_states', 'UPDATE') THEN
            RETURN NULL;
        END IF;
    END IF;
    SELECT t.id INTO owner
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.default_tenant()) AS id OFFSET 0) t,
         LATERAL (SELECT pg_advisory_xact_lock_shared(1380404558, hashtext(t.id::text) & 2147483647) OFFSET 0) l;
    SELECT s.state INTO state FROM queen.tenant_states s WHERE s.tenant = owner;
    IF state IS NOT NULL THEN
        PERFORM queen.refuse_tenant(owner, state);
    END IF;
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        fence := (SELECT last_value FROM queen.last_fence)::text::xid8;
        IF NOT pg_visible_in_snapshot(fence, pg_current_snapshot()) THEN
            BEGIN
                -- This raises for an id that the server has not assigned yet. Such an id comes from a dump of another server.
                PERFORM pg_xact_status(fence);
                -- The snapshot may be too old to show the tenant's state. In that case this insert fails with a serialization error.
                INSERT INTO queen.tenant_states (tenant, state, move_id) VALUES (owner, 'importing', owner) ON CONFLICT DO NOTHING;
                RAISE SQLSTATE 'RG000';
            EXCEPTION WHEN SQLSTATE 'RG000' OR invalid_parameter_value THEN
                NULL;
            END;
        END IF;
    END IF;
    RETURN NULL;
END $$;

-- The id of the last transaction that began a move. Unlike a row, a sequence's value is visible to older snapshots.
CREATE SEQUENCE queen.last_fence;

-- Trigger: stores the current transaction id in last_fence.
CREATE FUNCTION queen.note_fence()
    RETURNS trigger
    LANGUAGE plpgsql
    SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
AS $$
BEGIN
    -- One at a time, so that a snapshot that sees the last of these transactions sees all of them.
    PERFORM pg_advisory_xact_lock(hashtext('queen.last_fence'));
    PERFORM setval('queen.last_fence', pg_current_xact_id()::text::bigint);
    RETURN NEW;
END $$;

-- =========================================================================================================================================
-- 17. Statistics, traces and message history
-- =========================================================================================================================================

-- Totals per queue, which a background task recomputes. Queue listings read them instead of the log.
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
    PRIMARY KEY (queue_id)
) WITH (fillfactor = 70, vacuum_truncate = off);
CREATE INDEX stats_dead_letters ON queen.stats (queue_id) INCLUDE (dead_letters) WHERE dead_letters > 0;
CREATE INDEX stats_large ON queen.stats (retained_bytes) WHERE retained_bytes >= 1048576;
CREATE INDEX stats_most_pending ON queen.stats (pending DESC) WHERE pending > 0;
CREATE INDEX stats_oldest_pending ON queen.stats (oldest_pending_at) WHERE pending > 0;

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

-- One row for each name of each trace, for listing traces by name.
CREATE TABLE queen.trace_names (
    tenant         uuid NOT NULL DEFAULT queen.default_tenant(),
    name           text COLLATE "C" NOT NULL,
    created_at     timestamptz NOT NULL,
    trace_id       uuid NOT NULL,
    transaction_id text COLLATE "C" NOT NULL,
    PRIMARY KEY (tenant, name, created_at, trace_id)
);
CREATE INDEX trace_names_message ON queen.trace_names (tenant, md5(name), md5(transaction_id));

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
-- 18. Ids, hashes and migrations
-- =========================================================================================================================================

-- The migrations that have been applied, with their checksums.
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

-- Decodes the internal partition id from a public partition id or a lease id, as src/ids.rs does.
CREATE FUNCTION queen.partition_in(id uuid)
    RETURNS bigint
    LANGUAGE plpgsql
    STABLE STRICT
AS $$
DECLARE
    half constant bigint := 2147483647;
    secret bigint := (SELECT m.id_secret FROM queen.meta m);
    key bigint := ('x' || right(replace(id::text, '-', ''), 16))::bit(64)::bigint;
    upper_half bigint := (key >> 31) & half;
    lower_half bigint := key & half;
    mixed bigint;
    turned int;
BEGIN
    FOR round IN REVERSE 3..0 LOOP
        turned := round * 16 + 1;
        mixed := upper_half # ((secret << turned) | ((secret >> (64 - turned)) & ((1::bigint << turned) - 1))) # (round::bigint << 40);
        mixed := queen.u64(queen.u64_product(mixed # ((mixed >> 31) & 8589934591), x'9e3779b97f4a7c15'::bigint));
        mixed := queen.u64(queen.u64_product(mixed # ((mixed >> 29) & 34359738367), x'bf58476d1ce4e5b9'::bigint));
        mixed := lower_half # ((mixed >> 32) & half);
        lower_half := upper_half;
        upper_half := mixed;
    END LOOP;
    RETURN (upper_half << 31) | lower_half;
END $$;

-- Computes the 128-bit XXH3 hash of 1 to 1,024 bytes, in the form in which log_txns stores it.
CREATE FUNCTION queen.xxh3(input bytea)
    RETURNS bytea
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
    SET standard_conforming_strings TO 'on'
AS $$
DECLARE
    secret constant bytea := '\xb8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e';
    prime1 constant bigint := x'9e3779b185ebca87'::bigint;
    prime2 constant bigint := x'c2b2ae3d27d4eb4f'::bigint;
    prime4 constant bigint := x'85ebca77c2b2ae63'::bigint;
    low32 constant bigint := 4294967295;
    size constant int := length(input);
    low bigint;
    high bigint;
    product numeric;
    lanes bigint[];
    lane int;
    data bigint;
    key bigint;
    rounds int;
    one int;
    other int;
    at int;
BEGIN
    IF size <= 3 THEN
        low := (get_byte(input, 0)::bigint << 16) | (get_byte(input, size / 2)::bigint << 24) | get_byte(input, size - 1) | (size << 8);
        high := ((low & 255) << 24) | ((low & 65280) << 8) | ((low >> 8) & 65280) | (low >> 24);
        high := ((high << 13) | (high >> 19)) & low32;
        key := queen.u64_at(secret, 0);
        low := queen.xxh64_avalanche(low # ((key # (key >> 32)) & low32));
        key := queen.u64_at(secret, 8);
        high := queen.xxh64_avalanche(high # ((key # (key >> 32)) & low32));
    ELSIF size <= 8 THEN
        -- The first four bytes and the last four.
        low := (queen.u64_at(input || '\x00000000', 0) & low32) | ((queen.u64_at('\x00000000' || input, size - 4) >> 32) << 32);
        low := low # queen.u64_at(secret, 16) # queen.u64_at(secret, 24);
        product := queen.u64_product(low, prime1 + (size << 2));
        low := queen.u64(product);
        high := queen.u64(queen.u64(div(product, 18446744073709551616))::numeric + (low << 1));
        low := low # ((high >> 3) & 2305843009213693951);
        low := queen.u64(queen.u64_product(low # ((low >> 35) & 536870911), x'9fb21c651e98df25'::bigint));
        low := low # ((low >> 28) & 68719476735);
        high := queen.xxh3_avalanche(high);
    ELSIF size <= 16 THEN
        low := queen.u64_at(input, 0);
        high := queen.u64_at(input, size - 8);
        product := queen.u64_product(low # high # queen.u64_at(secret, 32) # queen.u64_at(secret, 40), prime1);
        low := queen.u64(queen.u64(product)::numeric + ((size - 1)::bigint << 54));
        high := high # queen.u64_at(secret, 48) # queen.u64_at(secret, 56);
        high := queen.u64(div(product, 18446744073709551616) + high + (high & low32)::numeric * 2246822518);
        low := low # queen.u64_at(int8send(high), 0);
        product := queen.u64_product(low, prime2);
        low := queen.xxh3_avalanche(queen.u64(product));
        high := queen.xxh3_avalanche(queen.u64(div(product, 18446744073709551616) + queen.u64_product(high, prime2)));
    ELSIF size <= 240 THEN
        low := queen.u64(queen.u64_product(size, prime1));
        high := 0;
        rounds := CASE WHEN size <= 128 THEN (size + 31) / 32 ELSE size / 32 + 1 END;
        FOR round IN 0 .. rounds - 1 LOOP
            IF size <= 128 THEN
                one := 16 * (rounds - 1 - round);
                other := size - 16 - one;
                at := 2 * one;
            ELSE
                IF round = 4 THEN
                    low := queen.xxh3_avalanche(low);
                    high := queen.xxh3_avalanche(high);
                END IF;
                one := CASE WHEN round < rounds - 1 THEN 32 * round ELSE size - 16 END;
                other := CASE WHEN round < rounds - 1 THEN 32 * round + 16 ELSE size - 32 END;
                at := CASE WHEN round = rounds - 1 THEN 103 WHEN round < 4 THEN 32 * round ELSE 32 * round - 125 END;
            END IF;
            data := queen.u64_at(input, one);
            key := queen.u64_at(input, one + 8);
            low := queen.u64(low::numeric + queen.u64_fold(data # queen.u64_at(secret, at), key # queen.u64_at(secret, at + 8)));
            product := data::numeric + key;
            data := queen.u64_at(input, other);
            key := queen.u64_at(input, other + 8);
            low := low # queen.u64(data::numeric + key);
            high := queen.u64(high::numeric + queen.u64_fold(data # queen.u64_at(secret, at + 16), key # queen.u64_at(secret, at + 24)));
            high := high # queen.u64(product);
        END LOOP;
        product := queen.u64_product(low, prime1) + queen.u64_product(high, prime4) + queen.u64_product(size, prime2);
        low := queen.xxh3_avalanche(queen.u64(low::numeric + high));
        high := queen.u64(- queen.xxh3_avalanche(queen.u64(product))::numeric);
    ELSE
        lanes := ARRAY[x'00000000c2b2ae3d'::bigint, prime1, prime2, x'165667b19e3779f9'::bigint, prime4,
                       x'0000000085ebca77'::bigint, x'27d4eb2f165667c5'::bigint, x'000000009e3779b1'::bigint];
        rounds := (size - 1) / 64 + 1;
        FOR round IN 0 .. rounds - 1 LOOP
            one := CASE WHEN round < rounds - 1 THEN 64 * round ELSE size - 64 END;
            at := CASE WHEN round < rounds - 1 THEN 8 * round ELSE 121 END;
            FOR nth IN 0 .. 7 LOOP
                data := queen.u64_at(input, one + 8 * nth);
                key := data # queen.u64_at(secret, at + 8 * nth);
                lane := (nth # 1) + 1;
                lanes[lane] := queen.u64(lanes[lane]::numeric + data);
                lanes[nth + 1] := queen.u64(lanes[nth + 1] + (key & low32)::numeric * ((key >> 32) & low32));
            END LOOP;
        END LOOP;
        low := queen.u64(queen.u64_product(size, prime1));
        high := ~ queen.u64(queen.u64_product(size, prime2));
        FOR nth IN 0 .. 3 LOOP
            one := 2 * nth + 1;
            at := 11 + 16 * nth;
            low := queen.u64(low::numeric
                + queen.u64_fold(lanes[one] # queen.u64_at(secret, at), lanes[one + 1] # queen.u64_at(secret, at + 8)));
            at := 117 + 16 * nth;
            high := queen.u64(high::numeric
                + queen.u64_fold(lanes[one] # queen.u64_at(secret, at), lanes[one + 1] # queen.u64_at(secret, at + 8)));
        END LOOP;
        low := queen.xxh3_avalanche(low);
        high := queen.xxh3_avalanche(high);
    END IF;
    RETURN int8send(high) || int8send(low);
END $$;

-- Applies the final bit mixing of XXH3.
CREATE FUNCTION queen.xxh3_avalanche(value bigint)
    RETURNS bigint
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
AS $$
BEGIN
    value := queen.u64(queen.u64_product(value # ((value >> 37) & 134217727), x'165667919e3779f9'::bigint));
    RETURN value # ((value >> 32) & 4294967295);
END $$;

-- Applies the final bit mixing of XXH64, which XXH3 uses for inputs of up to three bytes.
CREATE FUNCTION queen.xxh64_avalanche(value bigint)
    RETURNS bigint
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
AS $$
BEGIN
    value := queen.u64(queen.u64_product(value # ((value >> 33) & 2147483647), x'c2b2ae3d27d4eb4f'::bigint));
    value := queen.u64(queen.u64_product(value # ((value >> 29) & 34359738367), x'165667b19e3779f9'::bigint));
    RETURN value # ((value >> 32) & 4294967295);
END $$;

-- Reduces a number modulo 2^64, and returns the bigint with the same bits.
CREATE FUNCTION queen.u64(value numeric)
    RETURNS bigint
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
AS $$
BEGIN
    value := mod(value, 18446744073709551616);
    RETURN CASE WHEN value >= 9223372036854775808 THEN value - 18446744073709551616
                WHEN value < -9223372036854775808 THEN value + 18446744073709551616 ELSE value END;
END $$;

-- Reads a little-endian 64-bit integer at a byte offset.
CREATE FUNCTION queen.u64_at(bytes bytea, at integer)
    RETURNS bigint
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
AS $$
BEGIN
    RETURN get_byte(bytes, at) | (get_byte(bytes, at + 1)::bigint << 8) | (get_byte(bytes, at + 2)::bigint << 16)
        | (get_byte(bytes, at + 3)::bigint << 24) | (get_byte(bytes, at + 4)::bigint << 32) | (get_byte(bytes, at + 5)::bigint << 40)
        | (get_byte(bytes, at + 6)::bigint << 48) | (get_byte(bytes, at + 7)::bigint << 56);
END $$;

-- Multiplies two bigints as unsigned integers, and returns the full 128-bit product.
CREATE FUNCTION queen.u64_product(a bigint, b bigint)
    RETURNS numeric
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
AS $$
BEGIN
    RETURN (CASE WHEN a < 0 THEN a + 18446744073709551616 ELSE a END) * (CASE WHEN b < 0 THEN b + 18446744073709551616 ELSE b END);
END $$;

-- Multiplies two unsigned 64-bit integers, and returns the XOR of the two halves of the product.
CREATE FUNCTION queen.u64_fold(a bigint, b bigint)
    RETURNS bigint
    LANGUAGE plpgsql
    IMMUTABLE PARALLEL SAFE STRICT
AS $$
DECLARE
    product constant numeric := queen.u64_product(a, b);
BEGIN
    RETURN queen.u64(product) # queen.u64(div(product, 18446744073709551616));
END $$;
