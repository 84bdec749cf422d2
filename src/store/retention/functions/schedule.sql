-- The schedule of retention.

-- Trigger: makes retention check a queue immediately when it is created, or its retention or deduplication changes. It locks
-- retention_rechecks before retention_queues, as the retention loop does. It runs as its owner, because the caller's role may
-- lack privileges on the tables that it writes.
CREATE OR REPLACE FUNCTION queen.note_queue_windows() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF TG_OP = 'UPDATE' AND (OLD.retention_enabled, OLD.retention_seconds, OLD.completed_retention_seconds,
            OLD.max_wait_time_seconds, OLD.retention_sink_hold, OLD.retention_sink_hold_max_seconds, queen.keeps_last(OLD))
        IS DISTINCT FROM (NEW.retention_enabled, NEW.retention_seconds, NEW.completed_retention_seconds,
            NEW.max_wait_time_seconds, NEW.retention_sink_hold, NEW.retention_sink_hold_max_seconds, queen.keeps_last(NEW))
    THEN
        INSERT INTO queen.retention_rechecks AS r (queue_id, release_from)
        VALUES (NEW.id, CASE WHEN queen.keeps_last(OLD) AND NOT queen.keeps_last(NEW) THEN '' END)
        ON CONFLICT (queue_id) DO UPDATE SET after_at = excluded.after_at, after_id = excluded.after_id, until_id = NULL,
            release_from = coalesce(excluded.release_from, r.release_from);
    END IF;
    INSERT INTO queen.retention_queues (queue_id, kind, check_at)
    VALUES (NEW.id, 0, clock_timestamp()), (NEW.id, 1, clock_timestamp())
    ON CONFLICT (queue_id, kind) DO UPDATE SET check_at = excluded.check_at;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.note_queue_windows FROM PUBLIC;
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
CREATE TRIGGER queues_windows_new AFTER INSERT ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.note_queue_windows();
