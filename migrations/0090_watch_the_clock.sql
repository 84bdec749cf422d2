-- Recovery from a database clock that was wrong (docs/adr/wrong-clock.md).

-- What the brokers have seen of the database's clock.
--   seen_at                   the latest reading
--   gap_from, gap_until       the longest recent span without a reading, such as a jump forward
--   back_from, back_to        the readings before and after the last step back
--   repair_at                 when the stored times are next searched for times in the future
--   repairs                   counts the finished searches, after which brokers discard the times that they have cached
CREATE TABLE queen.clock (
    one       boolean PRIMARY KEY DEFAULT true CHECK (one),
    seen_at   timestamptz NOT NULL,
    gap_from  timestamptz,
    gap_until timestamptz,
    back_from timestamptz,
    back_to   timestamptz,
    repair_at timestamptz,
    repairs   bigint NOT NULL DEFAULT 0
);

-- Transaction ids with their times, recorded from a step back until the clock has caught up.
CREATE TABLE queen.clock_marks (
    writer xid8 PRIMARY KEY,
    at     timestamptz NOT NULL
);

-- Returns the time from which retention counts the age of a row. For a row that is dated in the future, this is the first mark after
-- its transaction. A mark from a restored dump has another xmin, and is ignored. The calling transaction must already have an id.
CREATE FUNCTION queen.aged_from(created_at timestamptz, row_xmin xid) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    row_writer xid8 := greatest(pg_current_xact_id()::text::bigint - age(row_xmin), 0)::text::xid8;
BEGIN
    RETURN least(created_at, statement_timestamp(),
        (SELECT m.at FROM queen.clock_marks m WHERE m.writer > row_writer AND m.xmin = m.writer::xid ORDER BY m.writer LIMIT 1));
END $$;

-- Identifies the sequence of transaction ids that this database uses. A standby has the same value, and a restored dump another.
CREATE FUNCTION queen.xid_origin() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    server bigint := 0;
BEGIN
    -- Two restores into new servers can assign the same table and transaction ids, so the server counts too.
    IF has_function_privilege('pg_catalog.pg_control_system()', 'EXECUTE') THEN
        server := (SELECT system_identifier FROM pg_catalog.pg_control_system());
    END IF;
    RETURN server # (SELECT tableoid::bigint << 32 | xmin::text::bigint FROM queen.meta WHERE one);
END $$;

-- Returns a group's start time. A group that appears to have registered in the future did so before the clock was set back, and must
-- not skip the messages that are pushed now. A start time after the registration was set on purpose.
CREATE FUNCTION queen.start_time(subscribed_at timestamptz, registered_at timestamptz) RETURNS timestamptz LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN registered_at > statement_timestamp() + interval '5 seconds' AND subscribed_at <= registered_at
        THEN least(subscribed_at, statement_timestamp() - interval '1 minute') ELSE subscribed_at END
$$;

-- Like the function without `origin`, which older brokers call. If the snapshot was taken in this database, it also decides about
-- segments that are dated after the registration.
CREATE FUNCTION queen.last_skipped(partition bigint, log_start bigint, last_offset bigint, since timestamptz, seen pg_snapshot, origin bigint)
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

GRANT EXECUTE ON FUNCTION queen.aged_from, queen.xid_origin, queen.start_time,
    queen.last_skipped(bigint, bigint, bigint, timestamptz, pg_snapshot, bigint) TO PUBLIC;

-- Existing groups keep NULL, because their snapshots may come from a dump.
ALTER TABLE queen.consumer_groups ADD COLUMN snapshot_origin bigint;
ALTER TABLE queen.consumer_groups ALTER COLUMN snapshot_origin SET DEFAULT queen.xid_origin();
