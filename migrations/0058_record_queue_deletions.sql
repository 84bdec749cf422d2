-- The latest deletion of each queue name. Messages in a broker's disk spool and in queen.staged_messages refer to their queue by name.
-- This table tells a broker that they were meant for a queue that no longer exists (src/broker/push/destinations.rs).
--   snapshot   the transactions that had committed before the deletion
CREATE TABLE queen.deleted_queues (
    tenant     uuid NOT NULL,
    name       text COLLATE "C" NOT NULL,
    deleted_at timestamptz NOT NULL,
    snapshot   pg_snapshot NOT NULL,
    PRIMARY KEY (tenant, name)
);
CREATE INDEX deleted_queues_age ON queen.deleted_queues (deleted_at);

-- A trigger also records the deletions made by brokers of older versions, whose role may have no privileges on the new table.
-- Each deletion removes up to ten entries that are older than a year, so the table does not grow without limit.
CREATE FUNCTION queen.record_queue_deletion() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO queen.deleted_queues (tenant, name, deleted_at, snapshot)
    VALUES (OLD.tenant, OLD.name, clock_timestamp(), pg_current_snapshot())
    ON CONFLICT (tenant, name) DO UPDATE SET deleted_at = excluded.deleted_at, snapshot = excluded.snapshot;
    DELETE FROM queen.deleted_queues WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.deleted_queues WHERE deleted_at < now() - interval '1 year'
        ORDER BY deleted_at LIMIT 10 FOR UPDATE SKIP LOCKED));
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.record_queue_deletion FROM PUBLIC;

CREATE TRIGGER record_deletion AFTER DELETE ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.record_queue_deletion();
