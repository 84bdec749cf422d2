-- The retention periods of a queue, in seconds. Each is NULL if its rule is off.
--
-- `retentionSinkHold` holds messages back for an external reader. The broker cannot see that reader's progress, so the option raises
-- the first two periods to at least `retentionSinkHoldMaxSeconds`.

CREATE OR REPLACE FUNCTION queen.retention_period(q queen.queues) RETURNS float8 LANGUAGE sql IMMUTABLE
RETURN CASE WHEN q.retention_enabled AND q.retention_seconds > 0
    THEN greatest(q.retention_seconds, CASE WHEN q.retention_sink_hold <> '' THEN q.retention_sink_hold_max_seconds END) END;
GRANT EXECUTE ON FUNCTION queen.retention_period TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.completed_period(q queen.queues) RETURNS float8 LANGUAGE sql IMMUTABLE
RETURN CASE WHEN q.retention_enabled AND q.completed_retention_seconds > 0
    THEN greatest(q.completed_retention_seconds, CASE WHEN q.retention_sink_hold <> '' THEN q.retention_sink_hold_max_seconds END) END;
GRANT EXECUTE ON FUNCTION queen.completed_period TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.max_wait_period(q queen.queues) RETURNS float8 LANGUAGE sql IMMUTABLE
RETURN CASE WHEN q.max_wait_time_seconds > 0 THEN q.max_wait_time_seconds END;
GRANT EXECUTE ON FUNCTION queen.max_wait_period TO PUBLIC;

-- The age at which an age list of segments (kind 0) or hashes (kind 1) is due.
CREATE OR REPLACE FUNCTION queen.list_period(q queen.queues, kind int) RETURNS float8 LANGUAGE sql IMMUTABLE
RETURN CASE kind WHEN 0 THEN least(queen.retention_period(q), queen.completed_period(q), queen.max_wait_period(q))
    ELSE greatest(q.dedup_window_seconds, q.completed_retention_seconds, 900) END;
GRANT EXECUTE ON FUNCTION queen.list_period TO PUBLIC;

-- Whether `keepLastMessage` applies. Release 0.8.0 can make a queue unordered without turning it off.
CREATE OR REPLACE FUNCTION queen.keeps_last(q queen.queues) RETURNS boolean LANGUAGE sql IMMUTABLE RETURN q.keep_last_message AND q.ordered;
GRANT EXECUTE ON FUNCTION queen.keeps_last TO PUBLIC;
