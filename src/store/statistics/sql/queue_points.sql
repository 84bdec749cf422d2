-- Returns operation counts per time interval and queue, oldest first. A filter that is NULL matches every queue.
--
-- $1 from, $2 to, $3 minutes per interval, $4 queue name, $5 namespace, $6 task, $7 points_max, $8 tenant
SELECT date_bin(make_interval(mins => $3), m.bucket, 'epoch') AS bucket, q.id AS queue_id,
  q.name AS queue_name, q.namespace, q.task,
  sum(m.push_requests)::bigint AS push_requests, sum(m.push_messages)::bigint AS push_messages,
  sum(m.pop_messages)::bigint AS pop_messages, sum(m.pop_empty)::bigint AS pop_empty,
  sum(m.ack_requests)::bigint AS ack_requests, sum(m.ack_success)::bigint AS ack_success,
  sum(m.ack_failed)::bigint AS ack_failed, sum(m.transactions)::bigint AS transactions,
  sum(m.conflated)::bigint AS conflated, sum(m.partitions_created)::bigint AS partitions_created,
  sum(m.partitions_deleted)::bigint AS partitions_deleted, sum(m.lag_count)::bigint AS lag_count,
  sum(m.lag_ms_sum)::bigint AS lag_ms_sum, max(m.lag_ms_max) AS lag_ms_max,
  sum(m.parked_sum::float8 / greatest(m.parked_samples, 1)) / count(DISTINCT m.bucket) AS parked
FROM queen.queue_minutes m CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.id = m.queue_id LIMIT 1) q
WHERE m.bucket >= date_bin(make_interval(mins => $3), $1, 'epoch') AND m.bucket <= $2
  AND q.tenant = $8 AND ($4::text IS NULL OR q.name = $4)
  AND ($5::text IS NULL OR q.namespace = $5) AND ($6::text IS NULL OR q.task = $6)
GROUP BY 1, q.id, q.name, q.namespace, q.task ORDER BY 1, q.name LIMIT $7
