-- Stream queries.

-- Trigger: deletes the stream queries that read a deleted queue, and schedules the removal of their state. It runs as its owner, because
-- the caller's role may lack privileges on the tables that it writes.
CREATE OR REPLACE FUNCTION queen.delete_stream_queries() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    WITH deleted AS (DELETE FROM queen.stream_queries WHERE tenant = OLD.tenant AND source_queue = OLD.name RETURNING state_id)
    INSERT INTO queen.stream_removals (state_id) SELECT state_id FROM deleted;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_stream_queries FROM PUBLIC;
CREATE TRIGGER delete_stream_queries AFTER DELETE ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.delete_stream_queries();

-- Returns a group's cursor in each of the partitions that belong to the queue, and whether it is busy or has a backlog there. A retry delay
-- concerns only unread messages, so it counts as a backlog. A group that has never popped starts at the first message. The planner inlines
-- this function.
CREATE OR REPLACE FUNCTION queen.stream_positions(queue int, reader_name text, partitions bigint[])
RETURNS TABLE (id bigint, name text, last_offset bigint, group_id int, place tid, version xid, is_leased boolean, has_backlog boolean)
LANGUAGE sql STABLE AS $$
    SELECT p.id, p.name, p.last_offset, g.id, c.ctid, c.xmin, c.reason IS NOT NULL, p.last_offset > greatest(p.log_start - 1, coalesce(c.committed,
        CASE WHEN g.mode IS NOT NULL THEN (SELECT * FROM queen.start_of(g, p.id, p.log_start, p.last_offset, p.last_write_at)) END))
    FROM unnest(partitions) AS u (id) CROSS JOIN queen.partition_by_id(u.id) p
    LEFT JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = p.queue_id AND name = reader_name
        AND (NOT fenced OR queen.check_queue(queue_id)) OFFSET 0) g ON true
    LEFT JOIN LATERAL (SELECT c.ctid, c.xmin, c.committed, w.reason FROM queen.log_consumers c, queen.cursor_wait(c, false, statement_timestamp()) w
        WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true
    WHERE p.queue_id = queue OFFSET 0
$$;
GRANT EXECUTE ON FUNCTION queen.stream_positions TO PUBLIC;
