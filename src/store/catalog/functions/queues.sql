-- Queues and tenants.

-- Returns the tenant of requests that name none.
CREATE OR REPLACE FUNCTION queen.default_tenant() RETURNS uuid LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN '00000000-0000-0000-0000-000000000001'::uuid;
GRANT EXECUTE ON FUNCTION queen.default_tenant TO PUBLIC;

-- Trigger: records a deletion in deleted_queues, and removes up to ten entries that are older than a year. It runs as its owner, because the
-- caller's role may lack privileges on the tables that it writes.
CREATE OR REPLACE FUNCTION queen.record_queue_deletion() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO queen.deleted_queues (tenant, name, deleted_at, snapshot, had_profile, was_encrypted)
    VALUES (OLD.tenant, OLD.name, clock_timestamp(), pg_current_snapshot(), OLD.profile IS NOT NULL, OLD.encryption_enabled)
    ON CONFLICT (tenant, name) DO UPDATE SET deleted_at = excluded.deleted_at, snapshot = excluded.snapshot, had_profile = excluded.had_profile,
        was_encrypted = excluded.was_encrypted;
    DELETE FROM queen.deleted_queues WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.deleted_queues WHERE deleted_at < now() - interval '1 year'
        ORDER BY deleted_at LIMIT 10 FOR UPDATE SKIP LOCKED));
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.record_queue_deletion FROM PUBLIC;
CREATE TRIGGER record_deletion AFTER DELETE ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.record_queue_deletion();

-- Whether the queue with this name was encrypted at its latest deletion. A queue that is created under that name then starts encrypted,
-- because a running producer does not declare its queue again.
CREATE OR REPLACE FUNCTION queen.was_encrypted(owner uuid, queue text) RETURNS boolean
LANGUAGE plpgsql STABLE SET enable_indexscan = on SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    RETURN EXISTS (SELECT FROM queen.deleted_queues d WHERE d.tenant = owner AND d.name = queue COLLATE "C" AND d.was_encrypted);
END $$;
GRANT EXECUTE ON FUNCTION queen.was_encrypted TO PUBLIC;
