-- The position to which a seek moves a cursor: before the time `at`, before the offset `target`, or to the end if both are NULL.
--
-- A time is found by binary search, because commit times never decrease within a partition (I7). No search is needed if the time lies
-- before all retained messages or after the last write. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.seek_target(part bigint, log_start bigint, last_offset bigint, last_write_at timestamptz, at timestamptz,
    target bigint) RETURNS SETOF bigint LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN target IS NOT NULL THEN least(greatest(target, log_start) - 1, last_offset)
        WHEN at IS NULL OR last_write_at < at THEN last_offset
        WHEN (SELECT created_at FROM queen.log_segments WHERE partition_id = part AND base_offset >= log_start
            ORDER BY base_offset LIMIT 1) >= at THEN log_start - 1
        ELSE (WITH RECURSIVE search (low, high) AS (
                SELECT log_start, last_offset + 1
                UNION ALL SELECT CASE WHEN s.created_at >= at THEN low ELSE s.base_offset + s.message_count END,
                    CASE WHEN s.created_at >= at THEN greatest(s.base_offset, low) ELSE high END
                FROM search, LATERAL (SELECT * FROM queen.log_segments WHERE partition_id = part AND base_offset <= (low + high) / 2
                    ORDER BY base_offset DESC LIMIT 1) s
                WHERE low < high)
            SELECT min(high) - 1 FROM search) END
$$;
GRANT EXECUTE ON FUNCTION queen.seek_target TO PUBLIC;
