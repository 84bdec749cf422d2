-- Lists the next timers with staged changes, either those that are newer than a snapshot, or those of a plan.
-- $1 and $2 the snapshot's open transactions and xmax, $3 the most rows, $4 the most payload bytes, $5 and $6 the plan's addresses and
-- message ids
WITH batch AS (
  SELECT s.*, NULL::bigint AS nth FROM queen.new_writers($1, $2) w, LATERAL (SELECT tenant, queue, key, deliver_at, octet_length(payload) AS bytes
    FROM queen.staged_timers WHERE writer BETWEEN w.low AND w.high ORDER BY writer OFFSET 0) s
  UNION ALL
  (SELECT s.*, u.nth FROM unnest($5::text[], $6::uuid[]) WITH ORDINALITY AS u (place, id, nth), LATERAL (
    SELECT tenant, queue, key, deliver_at, octet_length(payload) FROM queen.staged_timers WHERE ctid = u.place::tid AND message_id = u.id OFFSET 0) s
  ORDER BY u.nth) LIMIT $3)
SELECT coalesce(array_agg(tenant) FILTER (WHERE fits), '{}') AS tenants, coalesce(array_agg(queue::text) FILTER (WHERE fits), '{}') AS queues,
  coalesce(array_agg(key) FILTER (WHERE fits), '{}') AS keys, min(nth) AS first,
  greatest(extract(epoch FROM clock_timestamp() - min(deliver_at)), 0)::float8 AS overdue_seconds,
  CASE WHEN count(*) < $3 AND bool_and(fits) IS NOT FALSE THEN pg_current_snapshot()::text END AS complete
FROM (SELECT *, coalesce(sum(bytes) OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING), 0) < $4::bigint AS fits FROM batch) s
