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
