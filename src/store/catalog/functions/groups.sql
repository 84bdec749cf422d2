-- The id of the tenant's queue with this name, or without a name, the ids of the queues of all tenants that have the consumer group.
CREATE OR REPLACE FUNCTION queen.queues_of_group(owner uuid, reader text, queue text) RETURNS SETOF integer[] LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN queue IS NULL THEN ARRAY (SELECT queue_id FROM queen.consumer_groups WHERE name = reader)
        ELSE ARRAY (SELECT id FROM queen.queues WHERE tenant = owner AND name = queue) END
$$;
GRANT EXECUTE ON FUNCTION queen.queues_of_group TO PUBLIC;

-- Creates the missing cursors, each at its group's start position, and returns their number. It locks the partitions and then the groups,
-- so that no cursor is created for a deleted group. With `is_short`, the rest of the transaction waits at most 50 ms for a lock.
CREATE OR REPLACE FUNCTION queen.seed_cursors(readers integer[], parts bigint[], is_short boolean) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    created bigint;
BEGIN
    WITH p AS MATERIALIZED (
        SELECT u.group_id, p.id, p.queue_id, p.log_start, p.last_offset, p.last_write_at
        FROM (SELECT unnest(readers), unnest(parts) WHERE NOT is_short OR set_config('lock_timeout', '50ms', true) <> '') AS u (group_id, partition_id)
        JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.partition_id]) ORDER BY u.partition_id FOR KEY SHARE OF p),
    kept AS MATERIALIZED (SELECT id FROM queen.consumer_groups
        WHERE id = ANY (ARRAY (SELECT DISTINCT group_id FROM p)) AND (NOT fenced OR queen.check_queue(queue_id)) ORDER BY id FOR KEY SHARE),
    placed AS MATERIALIZED (
        SELECT p.id, p.group_id, (SELECT * FROM queen.start_of(g, p.id, p.log_start, p.last_offset, p.last_write_at)) AS committed
        FROM p, LATERAL (SELECT * FROM queen.consumer_groups WHERE id = p.group_id OFFSET 0) g
        WHERE g.id = ANY (ARRAY (SELECT id FROM kept)) AND g.queue_id = p.queue_id AND (SELECT 1 FROM queen.cursor_by_key(p.id, p.group_id)) IS NULL)
    INSERT INTO queen.log_consumers (partition_id, group_id, committed)
    SELECT DISTINCT ON (id, group_id) id, group_id, committed FROM placed
    WHERE (id, group_id) NOT IN (SELECT * FROM queen.lock_cursor_keys(ARRAY (SELECT id FROM placed), ARRAY (SELECT group_id FROM placed)))
    ORDER BY id, group_id;
    GET DIAGNOSTICS created = ROW_COUNT;
    RETURN created;
END
$$;
GRANT EXECUTE ON FUNCTION queen.seed_cursors TO PUBLIC;
