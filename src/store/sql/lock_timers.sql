-- Locks and reads timers, and says whether any has a staged change. There is always a row.
-- $1 tenants, $2 queues, $3 keys, $4 lengths at which the payloads are read
WITH locked AS MATERIALIZED (
  SELECT t.* FROM (SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[]) AS u (tenant, queue, key, bytes)
    ORDER BY u.tenant, u.queue COLLATE "C", u.key COLLATE "C" OFFSET 0) u
  CROSS JOIN LATERAL (SELECT tenant, queue, key, partition, txn, message_id, producer_sub, is_zstd, is_encrypted, came_encrypted, deliver_at, attempts,
      last_error, created_at, updated_at, repeat, headers, deduplicates, statement_timestamp() AS read_at,
      CASE WHEN octet_length(payload) = u.bytes THEN payload ELSE ''::bytea END AS payload
    FROM queen.timers WHERE tenant = u.tenant AND queue = u.queue AND key = u.key
      AND row_id > coalesce((SELECT * FROM queen.last_deletion(u.tenant, 'timers', u.queue, u.key)), -1) ORDER BY row_id DESC LIMIT 1
    FOR UPDATE) t)
SELECT statement_timestamp() AS now, one.has_staged, l.* FROM (
  SELECT count(*) > 0 AS has_staged FROM unnest($1, $2, $3) AS u (tenant, queue, key), queen.staged_change(u.tenant, u.queue, u.key)) one
LEFT JOIN locked l ON true
