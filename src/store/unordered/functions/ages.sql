-- Finds messages by their age.

-- Returns the commit time of the message at an offset.
CREATE OR REPLACE FUNCTION queen.stored_at(partition bigint, log_offset bigint) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT created_at FROM queen.log_segments WHERE partition_id = partition AND base_offset <= log_offset
            ORDER BY base_offset DESC LIMIT 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.stored_at TO PUBLIC;

-- Returns the last offset after `low` and up to `high` whose message is at least `seconds` old, or else `low`.
CREATE OR REPLACE FUNCTION queen.last_older_than(partition bigint, low bigint, high bigint, at timestamptz, seconds int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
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
GRANT EXECUTE ON FUNCTION queen.last_older_than TO PUBLIC;

-- Like last_older_than, for retention, which must not count the error of a clock that was behind (clock/functions/corrections.sql).
CREATE OR REPLACE FUNCTION queen.last_expired(partition bigint, low bigint, high bigint, at timestamptz, seconds int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
    cutoff constant timestamptz := at - make_interval(secs => seconds);
    probe bigint;
BEGIN
    high := queen.last_older_than(partition, low, high, at, seconds);
    IF high = low THEN
        RETURN low;
    ELSIF queen.misdated_before(at) <= cutoff THEN
        RETURN high;
    END IF;
    WHILE low < high LOOP
        probe := (low + high + 1) / 2;
        IF (SELECT queen.corrected_time(created_at, xmin, at) FROM queen.log_segments WHERE partition_id = partition AND base_offset <= probe
            ORDER BY base_offset DESC LIMIT 1) > cutoff THEN
            high := probe - 1;
        ELSE
            low := probe;
        END IF;
    END LOOP;
    RETURN low;
END $$;
GRANT EXECUTE ON FUNCTION queen.last_expired TO PUBLIC;

-- Returns the last offset whose `delayedProcessing` has ended. A commit time in the future comes from a wrong clock, and holds nothing
-- back.
CREATE OR REPLACE FUNCTION queen.last_undelayed(partition bigint, low bigint, high bigint, at timestamptz, delay int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF delay <= 0 OR low >= high THEN
        RETURN greatest(low, high);
    END IF;
    low := queen.last_older_than(partition, low, high, at, delay);
    RETURN CASE WHEN queen.stored_at(partition, low + 1) > at + make_interval(secs => greatest(delay, 10)) THEN high ELSE low END;
END $$;
GRANT EXECUTE ON FUNCTION queen.last_undelayed TO PUBLIC;

-- Returns the time from which the message at an offset can be delivered, or NULL if the partition ends before it.
CREATE OR REPLACE FUNCTION queen.waiting_since(partition bigint, log_offset bigint, last_offset bigint, delay int) RETURNS timestamptz
LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN log_offset <= last_offset THEN queen.stored_at(partition, log_offset) + make_interval(secs => greatest(delay, 0)) END
$$;
GRANT EXECUTE ON FUNCTION queen.waiting_since TO PUBLIC;
