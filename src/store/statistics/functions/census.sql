-- Returns the pairs of partition and registered group in which a queue may have a backlog or a pause. A pair without a cursor comes with
-- its group's row, from which the caller computes the start position.
--
-- This reads the tables of partitions and cursors whole, which is faster than lookups once a good part of their rows is needed. It is a
-- function so that its planner settings reach no other statement, whose plan the session would keep.
CREATE OR REPLACE FUNCTION queen.unfinished_pairs(queue int)
RETURNS TABLE (id bigint, log_start bigint, last_offset bigint, last_write_at timestamptz, group_id int, stored queen.log_consumers,
    reader queen.consumer_groups)
LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_custom_plan SET enable_seqscan = on SET enable_hashjoin = on SET enable_nestloop = off
SET max_parallel_workers_per_gather = 0 SET work_mem = '64MB' AS $$
BEGIN
    RETURN QUERY
    SELECT p.id, p.log_start, p.last_offset, p.last_write_at, g.id, c, CASE WHEN c.committed IS NULL THEN g END
    FROM queen.log_partitions p
    JOIN queen.consumer_groups g ON g.queue_id + 0 = p.queue_id + 0 AND g.mode IS NOT NULL
    LEFT JOIN queen.log_consumers c ON c.partition_id = p.id AND c.group_id = g.id
    CROSS JOIN queen.cursor_wait(c, true, statement_timestamp()) w
    WHERE p.queue_id + 0 = queue AND (p.last_offset > greatest(c.committed, p.log_start - 1) OR w.is_paused);
END $$;
GRANT EXECUTE ON FUNCTION queen.unfinished_pairs TO PUBLIC;

-- Returns the number of a queue's groups, and its `basis`: all that can change its figures without a write to a partition. Code that makes
-- consumed messages deliverable again updates the group's row (`messages/scan_marks.rs`). The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.census_basis(q queen.queues) RETURNS TABLE (groups bigint, basis text) LANGUAGE sql STABLE AS $$
    SELECT count(*), md5(concat_ws('/', (SELECT queen.xid_origin()), (SELECT back_to FROM queen.clock WHERE one), q.ordered, q.delayed_processing,
        q.max_concurrency_per_partition, q.max_rate_per_partition, string_agg(g.id || ':' || g.writer, ',')))
    FROM (SELECT id, xmin AS writer FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[q.id]) ORDER BY g.queue_id, g.name OFFSET 0) g
$$;
GRANT EXECUTE ON FUNCTION queen.census_basis TO PUBLIC;
