-- Lists one page of queues in name order, with their stored statistics. A filter that is NULL matches every queue.
--
-- $1 name, $2 namespace, $3 task, $4 limit, $5 offset, $6 tenant
SELECT q.id, q.name, q.namespace, q.task, q.created_at, coalesce(s.partitions, 0) AS partitions,
  greatest(floor(extract(epoch FROM statement_timestamp() - s.oldest_pending_at)), 0)::bigint AS lag_seconds,
  coalesce(s.appended - s.evicted, 0) AS total, coalesce(s.pending, 0) AS pending,
  coalesce(s.processing, 0) AS processing, coalesce(s.consumed, 0) AS consumed,
  coalesce(s.dead_letters, 0) AS dead_letters, coalesce(s.segments, 0) AS segments,
  coalesce(s.segment_messages, 0) AS segment_messages, coalesce(s.retained_bytes, 0) AS retained_bytes
FROM (SELECT id, name, namespace, task, created_at FROM queen.queues
      WHERE tenant = $6 AND queen.matches_name(name, $1) AND ($2::text IS NULL OR namespace = $2) AND ($3::text IS NULL OR task = $3)
      ORDER BY name LIMIT $4 OFFSET $5) q
LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true ORDER BY q.name
