-- The part of `write_keys.sql` for existing keys.
-- $1 tenants, $2 namespaces, $3 keys, $4 versions, $5 expiry times, $6 write times, $7 values, $9 addresses
WITH given AS (SELECT *
  FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::timestamptz[], $6::timestamptz[], $7::text[], $9::text[]::tid[])
    AS n (tenant, ns, key, version, expires_at, updated_at, value, place)),
changed AS (UPDATE queen.kv k SET version = g.version, expires_at = g.expires_at, updated_at = g.updated_at, value = g.value,
    expiry_set_at = CASE WHEN k.expires_at = g.expires_at THEN coalesce(k.expiry_set_at, k.updated_at) END
  FROM given g WHERE g.value IS NOT NULL AND k.ctid = g.place AND (k.tenant, k.ns, k.key) IS NOT DISTINCT FROM (g.tenant, g.ns, g.key)
  RETURNING 1)
SELECT pg_current_xact_id()::text, count(*) = cardinality($1) FROM changed
