-- Reads the log for exports and tenant moves. The planner inlines these functions.

-- The commit time of a message in Unix microseconds, or NULL if neither it nor its hash is stored.
CREATE OR REPLACE FUNCTION queen.commit_micros(part bigint, at bigint) RETURNS SETOF bigint LANGUAGE sql STABLE AS $$
    SELECT (extract(epoch FROM coalesce(
        (SELECT CASE WHEN base_offset + message_count > at THEN created_at END FROM queen.log_segments
            WHERE partition_id = part AND base_offset <= at ORDER BY base_offset DESC LIMIT 1),
        (SELECT CASE WHEN base_offset + octet_length(hashes) / 16 > at THEN created_at END FROM queen.log_txns
            WHERE partition_id = part AND base_offset <= at ORDER BY base_offset DESC LIMIT 1))) * 1000000)::bigint
$$;
GRANT EXECUTE ON FUNCTION queen.commit_micros TO PUBLIC;

-- The segments that overlap the offsets `low` to `high`. For a segment that retention has deleted, it returns the hashes instead.
CREATE OR REPLACE FUNCTION queen.log_between(part bigint, log_start bigint, low bigint, high bigint)
RETURNS TABLE (base_offset bigint, created_at timestamptz, message_count integer, payload_bytes integer, bytes bytea) LANGUAGE sql STABLE AS $$
    (SELECT base_offset, created_at, octet_length(hashes) / 16, NULL::int, hashes FROM queen.log_txns
    WHERE low < log_start AND partition_id = part AND base_offset < log_start AND base_offset <= high
        AND base_offset >= coalesce((SELECT base_offset FROM queen.log_txns WHERE partition_id = part AND base_offset <= low
            ORDER BY base_offset DESC LIMIT 1), 0) ORDER BY base_offset OFFSET 0)
    UNION ALL
    (SELECT base_offset, created_at, message_count, payload_bytes, frames FROM queen.log_segments WHERE partition_id = part AND base_offset <= high
        AND base_offset >= CASE WHEN low <= log_start THEN log_start ELSE (SELECT base_offset FROM queen.log_segments
            WHERE partition_id = part AND base_offset <= low ORDER BY base_offset DESC LIMIT 1) END ORDER BY base_offset OFFSET 0)
    OFFSET 0
$$;
GRANT EXECUTE ON FUNCTION queen.log_between TO PUBLIC;
