-- The totals of a query's state for one partition (`names.rs` explains the lookup). The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.shard_by_key(part bigint, state bigint) RETURNS SETOF queen.stream_shards LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.stream_shards WHERE partition_id = $1 AND state_id = $2
        AND row_id > coalesce((SELECT * FROM queen.last_deletion('00000000-0000-0000-0000-000000000000', 'shards', $1::text, $2::text)), -1)
    ORDER BY row_id DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.shard_by_key TO PUBLIC;
