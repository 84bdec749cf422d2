-- Inserts, updates and deletes keys. Returns the transaction id, and whether all writes took effect. They do not if another session has
-- changed or purged a row. Another key can reuse the address of a purged row, so the names are compared too, in a form that uses no index.
-- $1 tenants, $2 namespaces, $3 keys, $4 versions, $5 expiry times, $6 write times, $7 values (NULL deletes), $8 whether to record
-- deletions, $9 addresses
WITH given AS (SELECT *
  FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::timestamptz[], $6::timestamptz[], $7::text[], $9::text[]::tid[])
    AS n (tenant, ns, key, version, expires_at, updated_at, value, place)),
changed AS (UPDATE queen.kv k SET version = g.version, expires_at = g.expires_at, updated_at = g.updated_at, value = g.value,
    expiry_set_at = CASE WHEN k.expires_at = g.expires_at THEN coalesce(k.expiry_set_at, k.updated_at) END
  FROM given g WHERE g.value IS NOT NULL AND k.ctid = g.place AND (k.tenant, k.ns, k.key) IS NOT DISTINCT FROM (g.tenant, g.ns, g.key)
  RETURNING 1),
gone AS (DELETE FROM queen.kv k USING given g
  WHERE g.value IS NULL AND k.ctid = g.place AND (k.tenant, k.ns, k.key) IS NOT DISTINCT FROM (g.tenant, g.ns, g.key)
  RETURNING k.tenant, k.ns, k.key, k.row_id),
recorded AS (INSERT INTO queen.deleted_names (row_id, tenant, kind, scope, key)
  SELECT queen.deletion_mark(row_id), tenant, 'kv', ns, key FROM gone WHERE $8 ON CONFLICT DO NOTHING),
put AS (INSERT INTO queen.kv (tenant, ns, key, version, expires_at, updated_at, value)
  SELECT tenant, ns, key, version, expires_at, updated_at, value FROM given WHERE value IS NOT NULL AND place IS NULL)
SELECT pg_current_xact_id()::text, (SELECT count(place) FROM given) = (SELECT count(*) FROM gone) + (SELECT count(*) FROM changed)
