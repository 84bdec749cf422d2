-- Groups that have popped a queue which does not exist. When the queue is created, each row moves to queen.consumer_groups.
--   conflation   NULL: no pop has decided it yet
--   seen_at      when the group last popped, to within an hour; rows expire by it
CREATE TABLE queen.queue_subscriptions (
    tenant        uuid NOT NULL,
    queue_name    text COLLATE "C" NOT NULL,
    group_name    text COLLATE "C" NOT NULL,
    mode          text NOT NULL CHECK (mode IN ('all', 'new', 'timestamp')),
    subscribed_at timestamptz,
    conflation    boolean,
    seen_at       timestamptz NOT NULL,
    PRIMARY KEY (tenant, queue_name, group_name)
) WITH (vacuum_truncate = off);
CREATE INDEX queue_subscriptions_seen ON queen.queue_subscriptions (seen_at);

-- A transaction that adds a subscription, by queue name or by label, takes the same advisory lock exclusively. So either this
-- transaction sees the subscription, or the subscriber sees the queue. The start lies a minute before the queue's creation,
-- because the clock may be set back a little before the first push.
-- It runs as its owner, because the role of an older broker may have no privileges on the new table.
CREATE FUNCTION queen.register_waiting_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(hashtext('queen.subscriptions'));
    WITH s AS (DELETE FROM queen.queue_subscriptions WHERE tenant = NEW.tenant AND queue_name = NEW.name RETURNING *)
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at, conflation, conflation_open)
    SELECT NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at ELSE NEW.created_at - interval '1 minute' END,
        clock_timestamp(), coalesce(s.conflation, false), s.conflation IS NULL
    FROM s ON CONFLICT (queue_id, name) DO NOTHING;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.register_waiting_groups FROM PUBLIC;
-- Triggers fire in name order: this one takes the lock before the queues_labelled_* triggers read their subscriptions.
CREATE TRIGGER queues_awaited AFTER INSERT OR UPDATE OF namespace, task ON queen.queues
    FOR EACH ROW EXECUTE FUNCTION queen.register_waiting_groups();
