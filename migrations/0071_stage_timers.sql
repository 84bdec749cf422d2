--   headers        the message's headers as a JSON object, or NULL
--   deduplicates   the message was given a transaction id in queen.push, so it is dropped if it is a duplicate when it is due
ALTER TABLE queen.timers ADD COLUMN headers text, ADD COLUMN deduplicates boolean NOT NULL DEFAULT false;

-- Changes to timers that applications have made from SQL. Applications only insert here, so their transactions lock no timer and
-- cannot conflict at any isolation level. A broker applies the latest change of each timer to queen.timers and deletes the rows.
-- A timer does not fire while it has a row here (src/store/staged_timers.rs).
--   id           the order of the calls of all sessions, so the sequence must not be cached
--   deliver_at   NULL cancels the timer; the columns after it are then NULL too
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
    PRIMARY KEY (writer, id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000,
        autovacuum_vacuum_cost_delay = 0, toast.vacuum_truncate = off);
CREATE INDEX staged_timers_names ON queen.staged_timers (tenant, queue, key);

-- During a rolling upgrade, brokers of older versions know neither the new columns nor the new table. The triggers below recognize
-- such a broker by the text of its statements, which the current version words differently.

-- An older broker must not fire a timer that it would fire wrongly. It retries later, and a current broker fires the timer meanwhile.
CREATE FUNCTION queen.guard_timer_firing() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF OLD.headers IS NOT NULL OR OLD.deduplicates
        OR EXISTS (SELECT FROM queen.staged_timers s WHERE s.tenant = OLD.tenant AND s.queue = OLD.queue AND s.key = OLD.key) THEN
        RAISE EXCEPTION 'this broker is too old to fire timer "%" of queue "%"; an upgraded broker will fire it', OLD.key, OLD.queue
            USING ERRCODE = 'feature_not_supported';
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER guard_firing AFTER DELETE OR UPDATE OF message_id ON queen.timers FOR EACH ROW
    WHEN (strpos(current_query(), 'SELECT message_id FROM free') > 0) EXECUTE FUNCTION queen.guard_timer_firing();

-- A timer that an older broker replaces must not inherit the new columns from its predecessor.
CREATE FUNCTION queen.reset_timer_extras() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    NEW.headers := NULL;
    NEW.deduplicates := false;
    RETURN NEW;
END $$;
CREATE TRIGGER reset_extras BEFORE UPDATE OF payload ON queen.timers FOR EACH ROW
    WHEN ((OLD.headers IS NOT NULL OR OLD.deduplicates) AND strpos(current_query(), 'repeat = excluded.repeat)') > 0)
    EXECUTE FUNCTION queen.reset_timer_extras();

REVOKE ALL ON FUNCTION queen.guard_timer_firing, queen.reset_timer_extras FROM PUBLIC;

-- The brokers' settings that limit timers scheduled from SQL. A broker stores its settings when it starts, if they differ from these.
CREATE FUNCTION queen.timer_limits() RETURNS jsonb
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT s.value FROM queen.system_state s WHERE s.key = 'timer_limits'),
                    '{"horizonSeconds": 157852800, "payloadBytesMax": 1048576, "requireGrant": true}');
END $$;
