-- Finds keys, timers and stream shards by name, and keeps them unique without a primary key (`names.rs`).

-- The key of the advisory lock that covers all keys, timers and stream state of a tenant.
CREATE OR REPLACE FUNCTION queen.names_lock(tenant uuid) RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT hashtextextended('names of ' || $1, 0)
$$;
GRANT EXECUTE ON FUNCTION queen.names_lock TO PUBLIC;

-- The `row_id` up to which lookups can ignore the rows of a name, if its deletion was recorded. `kind` is 'kv', 'timers' or 'shards'.
-- Stream shards use the nil UUID as their tenant, because their ids are already unique across tenants.
CREATE OR REPLACE FUNCTION queen.last_deletion(tenant uuid, kind text, scope text, key text) RETURNS SETOF bigint LANGUAGE sql STABLE AS $$
    SELECT row_id FROM queen.deleted_names WHERE (tenant, kind, scope, key) = ($1, $2, $3, $4) ORDER BY row_id DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.last_deletion TO PUBLIC;

-- The `row_id` to record for a deleted row. It is the row's own, because a new one could hide a row that a statement without the lock is
-- inserting under the same name. `least` is needed if the sequence lags behind its table, as it does after logical replication.
CREATE OR REPLACE FUNCTION queen.deletion_mark(row_id bigint) RETURNS bigint LANGUAGE sql AS $$
    SELECT least($1, nextval('queen.row_ids'))
$$;
GRANT EXECUTE ON FUNCTION queen.deletion_mark TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.timer_by_name(tenant uuid, queue text, key text) RETURNS SETOF queen.timers LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.timers WHERE (tenant, queue, key) = ($1, $2, $3)
        AND row_id > coalesce((SELECT * FROM queen.last_deletion($1, 'timers', $2, $3)), -1) ORDER BY row_id DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.timer_by_name TO PUBLIC;

-- Trigger: rejects duplicate keys and timers from statements that have not locked their names. Imports and operators write such statements.
-- Brokers hold the same advisory lock in shared mode while they write a tenant's keys or timers.
CREATE OR REPLACE FUNCTION queen.reject_duplicate_names() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(queen.names_lock(n.tenant)) FROM (SELECT DISTINCT tenant FROM inserted ORDER BY 1) n;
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
