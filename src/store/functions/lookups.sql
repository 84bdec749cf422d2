-- Lookups that many statements share. The planner inlines these functions, and reads only the columns that a caller uses.

-- The next three are the equivalent of `key = x`, written as a backward index scan for one row. A long transaction makes PostgreSQL keep
-- the dead versions of frequently updated rows, and a lookup with `=` reads them all. A backward scan usually finds the live version
-- first (docs/internals/decisions/storage.md).
CREATE OR REPLACE FUNCTION queen.partition_by_id(bigint) RETURNS SETOF queen.log_partitions LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.log_partitions WHERE id BETWEEN $1 AND $1 ORDER BY id DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.partition_by_id TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.partition_by_name(queue integer, text) RETURNS SETOF queen.log_partitions LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND name BETWEEN $2 AND $2 ORDER BY name DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.partition_by_name TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.cursor_by_key(of_partition bigint, of_group integer) RETURNS SETOF queen.log_consumers
LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.log_consumers WHERE partition_id = $1 AND group_id BETWEEN $2 AND $2 ORDER BY group_id DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.cursor_by_key TO PUBLIC;

-- A text that sorts after every name and key. It repeats the greatest character of the database's encoding, which is not UTF8 in some
-- older installations. That encoding never changes.
CREATE OR REPLACE FUNCTION queen.last_name() RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT repeat(convert_from(decode(CASE left(getdatabaseencoding(), 3) WHEN 'UTF' THEN 'f48fbfbf' WHEN 'EUC' THEN 'fefe' ELSE 'ff' END,
        'hex'), getdatabaseencoding()), 1025)
$$;
GRANT EXECUTE ON FUNCTION queen.last_name TO PUBLIC;

-- The equivalent of `wanted IS NULL OR name = wanted`, written so that a generic plan can use an index.
CREATE OR REPLACE FUNCTION queen.matches_name(name text, wanted text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT $1 COLLATE "C" BETWEEN coalesce($2, '') AND coalesce($2, queen.last_name())
$$;
GRANT EXECUTE ON FUNCTION queen.matches_name TO PUBLIC;

-- The tenants that are being imported, moved or deleted, which background tasks skip.
CREATE OR REPLACE FUNCTION queen.unavailable_tenants() RETURNS SETOF uuid LANGUAGE sql STABLE AS $$
    SELECT tenant FROM queen.tenant_states WHERE NOT purged
$$;
GRANT EXECUTE ON FUNCTION queen.unavailable_tenants TO PUBLIC;
