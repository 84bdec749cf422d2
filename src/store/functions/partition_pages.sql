-- Pages of a queue's partitions (`messages/partition_pages.rs`). The planner inlines these functions.

-- Up to `size` partitions in name order, after the name `after`, or from the start if that is NULL.
CREATE OR REPLACE FUNCTION queen.ascending_page(queue integer, after text, size bigint) RETURNS SETOF queen.log_partitions
LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND name >= coalesce($2, '') AND name IS DISTINCT FROM $2 ORDER BY name LIMIT $3
$$;
GRANT EXECUTE ON FUNCTION queen.ascending_page TO PUBLIC;

-- Up to `size` partitions in descending name order, below the name `before`, or from the highest name if that is NULL. With `skips`,
-- each partition is found by its own index lookup, which avoids reading dead row versions.
CREATE OR REPLACE FUNCTION queen.descending_page(queue integer, before text, size bigint, skips boolean)
RETURNS SETOF queen.log_partitions LANGUAGE sql STABLE AS $$
    WITH RECURSIVE descent AS (
        (SELECT * FROM ((SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND $2 IS NULL ORDER BY name DESC)
            UNION ALL (SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND name < $2 ORDER BY name DESC)) f
         LIMIT CASE WHEN skips THEN 1 END)
        UNION ALL
        SELECT n.* FROM descent d CROSS JOIN LATERAL (
            SELECT * FROM queen.log_partitions WHERE queue_id = d.queue_id AND name < d.name ORDER BY name DESC LIMIT 1) n WHERE skips)
    SELECT * FROM descent LIMIT size
$$;
GRANT EXECUTE ON FUNCTION queen.descending_page TO PUBLIC;

-- Returns a row if the partition may have unread messages for the group `g`. If `is_dated`, then `since` is the commit time of the first
-- of them, in milliseconds since 1970.
CREATE OR REPLACE FUNCTION queen.backlog_in(g queen.consumer_groups, part bigint, log_start bigint, last_offset bigint,
    last_write_at timestamptz, is_dated boolean)
RETURNS TABLE (since bigint) LANGUAGE sql STABLE AS $$
    SELECT (1000 * date_part('epoch', coalesce(CASE WHEN is_dated AND greatest(c.committed + 1, log_start) < last_offset THEN (
        SELECT created_at FROM queen.log_segments WHERE partition_id = part AND base_offset BETWEEN log_start AND greatest(c.committed + 1, log_start)
        ORDER BY base_offset DESC LIMIT 1) END, last_write_at)))::bigint
    FROM (SELECT (SELECT committed FROM queen.cursor_by_key(part, g.id)) WHERE last_offset >= log_start OFFSET 0) c
    WHERE coalesce(c.committed < last_offset,
        g.mode IS DISTINCT FROM 'new' OR last_write_at >= queen.start_time(g.subscribed_at, g.registered_at) - interval '1 minute')
$$;
GRANT EXECUTE ON FUNCTION queen.backlog_in TO PUBLIC;
