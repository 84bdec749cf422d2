-- Where a consumer group starts in a partition in which it has no cursor.

-- Returns a group's start time, which is moved back if the group registered while the clock was ahead. Such a group registered before the
-- clock was set back, and must not skip the messages that are pushed now. A start time after the registration was set on purpose.
CREATE OR REPLACE FUNCTION queen.start_time(subscribed_at timestamptz, registered_at timestamptz) RETURNS timestamptz LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN registered_at > statement_timestamp() + interval '5 seconds' AND subscribed_at <= registered_at
        THEN least(subscribed_at, statement_timestamp() - interval '1 minute') ELSE subscribed_at END
$$;
GRANT EXECUTE ON FUNCTION queen.start_time TO PUBLIC;

-- Identifies this database's sequence of transaction ids, so that a snapshot from a restored dump is recognized. A standby has the same
-- value.
CREATE OR REPLACE FUNCTION queen.xid_origin() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    server bigint := 0;
BEGIN
    -- Two restores into new servers can assign the same table and transaction ids, so the server counts too.
    IF has_function_privilege('pg_catalog.pg_control_system()', 'EXECUTE') THEN
        server := (SELECT system_identifier FROM pg_catalog.pg_control_system());
    END IF;
    RETURN server # (SELECT tableoid::bigint << 32 | xmin::text::bigint FROM queen.meta WHERE one);
END $$;
GRANT EXECUTE ON FUNCTION queen.xid_origin TO PUBLIC;

-- Finds by binary search the last offset of a partition that precedes a group's start time or registration.
--
-- The snapshot `seen` decides for the minute before a registration. Older segments had certainly committed, because no push runs that long,
-- and this test of their age keeps a restored dump from comparing the transaction ids of another database. If `origin` shows that the
-- snapshot was taken in this database, the snapshot also decides for segments that are dated after the registration.
--
-- Commit times and visibility in a snapshot are both monotonic along a partition, which allows the binary search. It tries the newest
-- segment first. The caller's `last_offset` may lie beyond the segments that this statement sees; those came after the registration.
CREATE OR REPLACE FUNCTION queen.last_skipped(partition bigint, log_start bigint, last_offset bigint, since timestamptz, seen pg_snapshot, origin bigint)
RETURNS bigint LANGUAGE plpgsql STABLE AS $$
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
GRANT EXECUTE ON FUNCTION queen.last_skipped TO PUBLIC;
