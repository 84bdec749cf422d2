-- Returns one row with the first offset from `from_offset` that was committed at or after `since`, or else `last_offset + 1`. It is a binary
-- search in the hashes, which works because commit times never decrease within a partition. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.first_since(partition_key bigint, from_offset bigint, last_offset bigint, since timestamptz)
RETURNS TABLE (first_offset bigint) LANGUAGE sql STABLE AS $$
    WITH RECURSIVE search (low, high) AS (
        SELECT coalesce((SELECT t.base_offset FROM queen.log_txns t WHERE t.partition_id = partition_key
            AND t.base_offset >= from_offset ORDER BY t.base_offset LIMIT 1), last_offset + 1), last_offset + 1
        UNION ALL
        SELECT CASE WHEN t.created_at >= since THEN low ELSE t.base_offset + octet_length(t.hashes) / 16 END,
            CASE WHEN t.created_at >= since THEN greatest(t.base_offset, low) ELSE high END
        FROM search CROSS JOIN LATERAL (
            SELECT * FROM queen.log_txns t WHERE t.partition_id = partition_key AND t.base_offset <= (low + high) / 2
            ORDER BY t.base_offset DESC LIMIT 1) t
        WHERE low < high)
    SELECT min(high) FROM search
$$;
GRANT EXECUTE ON FUNCTION queen.first_since TO PUBLIC;
