-- The registration of consumer groups that subscribed before their queue existed, or by its labels.

-- Trigger: moves the groups that were waiting for a new queue from queue_subscriptions to consumer_groups. A transaction that adds a
-- subscription, by queue name or by label, takes the same advisory lock exclusively. So either this transaction sees the subscription, or
-- the subscriber sees the queue. The group starts a minute before the queue's creation, because the clock may be set back a little before
-- the first push. It runs as its owner, because the caller's role may lack privileges on the tables that it writes.
CREATE OR REPLACE FUNCTION queen.register_waiting_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(hashtext('queen.subscriptions'));
    WITH s AS (DELETE FROM queen.queue_subscriptions WHERE tenant = NEW.tenant AND queue_name = NEW.name RETURNING *)
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at, conflation, conflation_open, filter_open,
        subscription_snapshot)
    SELECT NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at ELSE NEW.created_at - interval '1 minute' END,
        clock_timestamp(), coalesce(s.conflation, false), s.conflation IS NULL, true,
        queen.subscription_snapshot(NEW.tenant, NEW.name, NEW.namespace, NEW.task, s.group_name)
    FROM s ON CONFLICT (queue_id, name) DO NOTHING;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.register_waiting_groups FROM PUBLIC;
CREATE TRIGGER queues_awaited AFTER INSERT OR UPDATE OF namespace, task ON queen.queues FOR EACH ROW
EXECUTE FUNCTION queen.register_waiting_groups();

-- Trigger: registers on a new or relabelled queue the groups that have popped its labels in the last ten minutes. A new queue has no
-- messages from before the subscription, so the group starts a minute before the queue's creation. Groups that the queue already has are
-- skipped before the insertion, because ON CONFLICT would use up a 32-bit id for each.
CREATE OR REPLACE FUNCTION queen.register_label_groups() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, snapshot, registered_at, conflation, filter_open, subscription_snapshot)
    SELECT DISTINCT ON (s.group_name) NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at
             WHEN TG_OP = 'INSERT' THEN NEW.created_at - interval '1 minute' ELSE clock_timestamp() END,
        CASE WHEN TG_OP = 'UPDATE' THEN pg_current_snapshot() END, clock_timestamp(), s.conflation, true,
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
GRANT EXECUTE ON FUNCTION queen.register_label_groups TO PUBLIC;
CREATE TRIGGER queues_labelled_changed AFTER UPDATE ON queen.queues FOR EACH ROW
WHEN (old.namespace IS DISTINCT FROM new.namespace OR old.task IS DISTINCT FROM new.task)
EXECUTE FUNCTION queen.register_label_groups();
CREATE TRIGGER queues_labelled_new AFTER INSERT ON queen.queues FOR EACH ROW
WHEN (new.namespace <> ''::text OR new.task <> ''::text)
EXECUTE FUNCTION queen.register_label_groups();

-- Returns the snapshot of a group's earliest subscription that covers a new queue.
CREATE OR REPLACE FUNCTION queen.subscription_snapshot(owner uuid, queue_key text, namespace_key text, task_key text, group_key text)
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
GRANT EXECUTE ON FUNCTION queen.subscription_snapshot TO PUBLIC;

-- Returns the snapshot for a group in mode new, after a short wait for transactions that are committing staged messages.
CREATE OR REPLACE FUNCTION queen.registration_snapshot(queue_ids integer[]) RETURNS pg_snapshot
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
GRANT EXECUTE ON FUNCTION queen.registration_snapshot TO PUBLIC;
