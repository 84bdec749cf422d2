-- Counts the recently written and recently created partitions of the queues that have the most partitions.
--
--   $1 queue text   $2 namespace text   $3 task text   $4 queues_max bigint   $5 tenant uuid
SELECT q.name AS queue, q.namespace, q.task, q.pending, p.* FROM (
  SELECT q.id, q.name, q.namespace, q.task, coalesce(s.pending, 0) AS pending, coalesce(s.partitions, 0) AS known
  FROM queen.queues q LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true
  WHERE q.tenant = $5 AND queen.matches_name(q.name, $1) AND ($2::text IS NULL OR q.namespace = $2) AND ($3::text IS NULL OR q.task = $3)
  ORDER BY known DESC, q.name LIMIT $4) q
CROSS JOIN LATERAL (
  SELECT count(*) AS partitions,
    count(*) FILTER (WHERE written AND last_write_at > statement_timestamp() - interval '1 hour') AS live_1h,
    count(*) FILTER (WHERE written AND last_write_at > statement_timestamp() - interval '1 day') AS live_24h,
    count(*) FILTER (WHERE written AND last_write_at > statement_timestamp() - interval '7 days') AS live_7d,
    count(*) FILTER (WHERE created_at > statement_timestamp() - interval '1 day') AS created_24h,
    min(last_write_at) FILTER (WHERE written) AS oldest_write_at, max(last_write_at) FILTER (WHERE written) AS newest_write_at
  FROM (SELECT *, last_offset >= coalesce(initial_offset, 0) AS written FROM queen.log_partitions WHERE queue_id = q.id) p) p
ORDER BY p.partitions DESC, q.name
