-- Retention postpones a partition that waits for a consumer group by giving its entry in queen.log_age_lists a later `oldest_at`,
-- computed from the queue's retention windows. When those options change, the retention loop restores the true ages, a page at a
-- time. Older brokers ignore this table; a request waits until a newer broker runs the loop.
--   queued_at           position in the rotation among queues
--   after_at, after_id  key of the last list that was checked
CREATE TABLE queen.retention_rechecks (
    queue_id  int PRIMARY KEY,
    queued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    after_at  timestamptz NOT NULL DEFAULT '-infinity',
    after_id  bigint NOT NULL DEFAULT 0
) WITH (vacuum_truncate = off);
CREATE INDEX retention_rechecks_next ON queen.retention_rechecks (queued_at);

-- Locks retention_rechecks before retention_queues, as the retention loop does.
-- It runs as its owner, because the role of an older broker may have no privileges on the new table.
CREATE OR REPLACE FUNCTION queen.note_queue_windows() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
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
REVOKE ALL ON FUNCTION queen.note_queue_windows FROM PUBLIC;

-- Options may have changed before this migration.
INSERT INTO queen.retention_rechecks (queue_id)
SELECT id FROM queen.queues WHERE retention_enabled OR max_wait_time_seconds > 0
ON CONFLICT DO NOTHING;
