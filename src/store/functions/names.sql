-- Keeps keys and timers unique without a primary key.

-- Trigger: rejects duplicate keys and timers from statements that have not locked their names. Imports and operators write such statements.
-- Brokers hold the same advisory lock in shared mode while they write a tenant's keys or timers.
CREATE OR REPLACE FUNCTION queen.reject_duplicate_names() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('names of ' || n.tenant, 0)) FROM (SELECT DISTINCT tenant FROM inserted ORDER BY 1) n;
    IF TG_TABLE_NAME = 'kv' THEN
        PERFORM FROM inserted n WHERE (SELECT count(*) FROM queen.kv k WHERE k.tenant = n.tenant AND k.ns = n.ns AND k.key = n.key) > 1;
    ELSE
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.timers t WHERE t.tenant = n.tenant AND t.queue = n.queue AND t.key = n.key) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.reject_duplicate_names TO PUBLIC;
