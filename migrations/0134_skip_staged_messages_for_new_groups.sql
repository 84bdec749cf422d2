-- A group in mode `new` skips what was committed before it registered. A message from `queen.push` gets its offset
-- later, so the transaction that stores it moves the cursors of the groups that have registered in between.

-- The transactions that had committed when a group in mode `new` subscribed to queues that did not exist yet.
ALTER TABLE queen.queue_subscriptions ADD COLUMN snapshot pg_snapshot, ADD COLUMN snapshot_origin bigint;
ALTER TABLE queen.label_subscriptions ADD COLUMN snapshot pg_snapshot, ADD COLUMN snapshot_origin bigint;
ALTER TABLE queen.consumer_groups ADD COLUMN subscription_snapshot pg_snapshot;

CREATE FUNCTION queen.subscription_snapshot(owner uuid, queue_key text, namespace_key text, task_key text, group_key text)
RETURNS pg_snapshot LANGUAGE plpgsql STABLE AS $$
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

CREATE OR REPLACE FUNCTION queen.register_waiting_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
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

CREATE OR REPLACE FUNCTION queen.register_label_groups() RETURNS trigger LANGUAGE plpgsql AS $$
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

CREATE FUNCTION queen.registration_snapshot(queue_ids integer[]) RETURNS pg_snapshot
LANGUAGE plpgsql SET lock_timeout = '500ms' AS $$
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

CREATE FUNCTION queen.skip_staged(queue_ids integer[], partition_ids bigint[], offsets bigint[], writers xid8[]) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '500ms' AS $$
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

-- A broker with a restricted role needs these functions. They run with the caller's rights.
GRANT EXECUTE ON FUNCTION queen.subscription_snapshot, queen.registration_snapshot, queen.skip_staged TO PUBLIC;
