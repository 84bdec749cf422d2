-- The steps that a guarded append adds for messages from queen.push (src/store/messages/sql/append_general.sql).

-- Whether skip_staged would do nothing for messages whose oldest transaction is `oldest`. If so, registrations on the queue wait until
-- the caller's transaction ends, and its own waits for locks are limited to 100 ms, so that it gives up before they do.
CREATE OR REPLACE FUNCTION queen.skips_no_staged(queue integer, oldest xid8) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock_shared(1380404590, queue % 64) THEN
        RETURN false;
    END IF;
    -- This statement has its own snapshot, which shows the groups that registered before the lock was taken.
    RETURN set_config('lock_timeout', '100ms', true) <> '' AND NOT EXISTS (
        SELECT FROM queen.consumer_groups
        WHERE queue_id + 0 = queue AND mode = 'new' AND seeks IS NULL
          AND pg_snapshot_xmax(coalesce(snapshot, subscription_snapshot)) > oldest AND snapshot_origin = (SELECT queen.xid_origin()));
END $$;
GRANT EXECUTE ON FUNCTION queen.skips_no_staged TO PUBLIC;

-- Deletes staged messages. It raises if one is gone, because the caller has already stored them all.
CREATE OR REPLACE FUNCTION queen.delete_staged(ids bigint[], writers text[]) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    deleted bigint;
BEGIN
    DELETE FROM queen.staged_messages s USING (SELECT unnest(ids) AS id, unnest(writers) AS writer OFFSET 0) u
    WHERE s.id = ANY (ARRAY[u.id]) AND s.writer::text = u.writer;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    IF deleted <> cardinality(ids) THEN
        RAISE EXCEPTION 'another transaction has stored or erased a staged message; the broker will retry without it'
            USING ERRCODE = 'serialization_failure';
    END IF;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.delete_staged TO PUBLIC;
