-- Sums the stored statistics of the selected queues. A filter that is NULL matches every queue.
--
-- $1 name, $2 namespace, $3 task, $4 tenant
SELECT count(*) AS queues, coalesce(sum(s.partitions), 0)::bigint AS partitions,
  count(DISTINCT q.namespace) AS namespaces, count(DISTINCT q.task) AS tasks,
  coalesce(sum(s.appended - s.evicted), 0)::bigint AS total,
  coalesce(sum(s.pending), 0)::bigint AS pending, coalesce(sum(s.processing), 0)::bigint AS processing,
  coalesce(sum(greatest(s.appended - s.evicted - s.pending - s.dead_letters, 0)), 0)::bigint AS completed,
  coalesce(sum(s.dead_letters), 0)::bigint AS dead_letters, coalesce(sum(s.leases), 0)::bigint AS leases,
  coalesce(sum(s.leased_partitions), 0)::bigint AS leased_partitions,
  count(*) FILTER (WHERE s.dead_letters > 0) AS dead_letter_queues,
  ARRAY[avg(l.age), percentile_cont(0.5) WITHIN GROUP (ORDER BY l.age), min(l.age), max(l.age)] AS time_lag,
  ARRAY[avg(s.pending) FILTER (WHERE s.pending > 0),
    percentile_cont(0.5) WITHIN GROUP (ORDER BY s.pending) FILTER (WHERE s.pending > 0),
    min(s.pending) FILTER (WHERE s.pending > 0), max(s.pending)]::float8[] AS offset_lag,
  coalesce(floor(extract(epoch FROM statement_timestamp() - max(s.computed_at))), -1)::bigint AS stats_age
FROM queen.queues q LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true
LEFT JOIN LATERAL (SELECT greatest(extract(epoch FROM statement_timestamp() - s.oldest_pending_at), 0)::float8
  AS age WHERE s.oldest_pending_at IS NOT NULL) l ON true
WHERE q.tenant = $4 AND queen.matches_name(q.name, $1) AND ($2::text IS NULL OR q.namespace = $2) AND ($3::text IS NULL OR q.task = $3)
