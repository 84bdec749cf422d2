-- Adds the bytes that this broker and the SQL functions have accepted, and creates the missing rows.
--
--   $1 tenants uuid[]   $2 queue_names text[]   $3 bytes bigint[]
WITH intake AS (
  DELETE FROM queen.queue_intake WHERE ctid = ANY (ARRAY(SELECT ctid FROM queen.queue_intake LIMIT 200000 FOR UPDATE SKIP LOCKED))
  RETURNING queue_id, bytes)
INSERT INTO queen.queue_usage AS u (queue_id, accepted_bytes)
SELECT queue_id, sum(bytes) FROM (TABLE intake
  UNION ALL SELECT q.id, a.bytes FROM unnest($1::uuid[], $2::text[], $3::bigint[]) AS a (tenant, name, bytes),
    LATERAL (SELECT id FROM queen.queues WHERE tenant = a.tenant AND name = a.name OFFSET 0) q
  UNION ALL SELECT q.id, 0 FROM queen.queues q WHERE q.max_stored_bytes > 0 AND (SELECT 1 FROM queen.queue_usage WHERE queue_id = q.id) IS NULL) a
GROUP BY queue_id ORDER BY queue_id
ON CONFLICT (queue_id) DO UPDATE SET accepted_bytes = u.accepted_bytes + excluded.accepted_bytes,
  counts_from = least(CASE WHEN u.accepted_bytes > u.accepted_before THEN u.counts_from END, excluded.counts_from)
