-- Reads due timers, either the oldest or those of a plan. It omits timers that were cancelled or replaced from SQL. `has_staged` is true in
-- an ordered queue with messages from `queen.push`.
-- $1 the most rows, $2 the most payload bytes, $3 the lookback in seconds, $4 hashes of queues to skip, $5 and $6 a plan's addresses and
-- message ids, or NULL
WITH due AS MATERIALIZED (SELECT *, octet_length(payload) + coalesce(octet_length(headers), 0) AS bytes FROM (
  (SELECT t.*, u.nth FROM unnest($5::text[], $6::uuid[]) WITH ORDINALITY AS u (place, id, nth)
  CROSS JOIN LATERAL (SELECT * FROM queen.timers WHERE ctid = u.place::tid AND message_id = u.id OFFSET 0) t
  WHERE fire_at <= statement_timestamp() AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))
    AND (SELECT * FROM queen.staged_change(t.tenant, t.queue, t.key)) IS NULL ORDER BY nth LIMIT $1)
  UNION ALL
  (SELECT *, 0::bigint FROM queen.timers WHERE $5 IS NULL AND fire_at <= statement_timestamp() AND fire_at >= queen.seconds_ago($3)
    AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) AND queen.queue_hash(tenant, queue) NOT IN (SELECT unnest($4::bigint[]))
  ORDER BY fire_at LIMIT $1)) t)
SELECT nth, (tenant, queue) IN (SELECT * FROM (SELECT DISTINCT tenant, queue FROM due) d WHERE CASE
    WHEN (SELECT NOT ordered FROM queen.queues WHERE tenant = d.tenant AND name = d.queue) THEN false
    ELSE EXISTS (SELECT FROM queen.staged_messages s WHERE s.tenant = d.tenant AND s.queue = d.queue OFFSET 0) END) AS has_staged,
  tenant, queue, key, partition, txn, message_id, producer_sub, is_zstd, is_encrypted, came_encrypted, deliver_at, attempts,
  last_error, created_at, updated_at, repeat, headers, deduplicates, statement_timestamp() AS read_at, payload
FROM (SELECT *, sum(bytes) OVER (ORDER BY nth, fire_at, tenant, queue, key) - bytes AS before FROM due t
  WHERE (SELECT * FROM queen.staged_change(t.tenant, t.queue, t.key)) IS NULL) t
WHERE before < $2::bigint ORDER BY nth, fire_at, tenant, queue, key
