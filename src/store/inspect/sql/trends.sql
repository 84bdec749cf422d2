-- Returns the chart points of queues and groups. One of them can lack a statistics row for some minute. The `no_*` columns then supply its value,
-- which is 0 if all activity in that minute was recorded per queue or group, and NULL (unknown) otherwise.
--
-- $1 from, $2 to, $3 minutes per point, $4 tenant, $5 queue names, $6 group names, with NULL for a whole queue
WITH wanted AS MATERIALIZED (
  SELECT n.nth - 1 AS subject, q.id AS queue_id, coalesce(g.id, 0) AS group_id,
    date_trunc('minute', coalesce(g.created_at, q.created_at)) AS first
  FROM unnest($5::text[], $6::text[]) WITH ORDINALITY AS n (queue, group_name, nth)
  CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.tenant = $4 AND q.name = n.queue LIMIT 1) q
  LEFT JOIN LATERAL (SELECT * FROM queen.consumer_groups g WHERE g.queue_id = q.id AND g.name = n.group_name LIMIT 1) g ON true
  WHERE n.group_name IS NULL OR g.id IS NOT NULL),
minutes AS MATERIALIZED (SELECT b.bucket,
    (SELECT CASE WHEN coalesce(sum(m.push_messages + m.pop_messages + m.pop_empty), 0) = 0 THEN 0 END
      FROM queen.queue_minutes m WHERE m.bucket = b.bucket AND m.queue_id = 0) AS no_queue,
    (SELECT 0 FROM queen.group_minutes m
      WHERE m.bucket = b.bucket AND m.group_id = 0 AND m.pop_messages + m.ack_success + m.ack_failed = 0) AS no_group,
    (SELECT 0 FROM queen.lag_minutes m WHERE m.bucket = b.bucket AND m.queue_id = 0 AND m.group_id = 0 AND m.lag = 0) AS no_lag
  FROM (SELECT DISTINCT bucket FROM queen.broker_minutes WHERE bucket BETWEEN $1 AND $2) b)
SELECT w.subject, date_bin(make_interval(mins => $3), b.bucket, $1) AS at, avg(coalesce(q.pushed, b.no_queue))::float8 AS pushed,
  avg(CASE w.group_id WHEN 0 THEN coalesce(q.delivered, b.no_queue) ELSE coalesce(g.pop_messages, b.no_group) END)::float8 AS delivered,
  avg(CASE w.group_id WHEN 0 THEN coalesce(q.acked, b.no_queue) ELSE coalesce(g.ack_success, b.no_group) END)::float8 AS acked,
  avg(CASE w.group_id WHEN 0 THEN coalesce(q.failed, b.no_queue) ELSE coalesce(g.ack_failed, b.no_group) END)::float8 AS failed,
  max(CASE WHEN whole.lag IS NULL THEN b.no_lag ELSE own.lag END)::float8 AS lag,
  max(coalesce(whole.lag, b.no_lag))::float8 AS backlog
FROM wanted w JOIN minutes b ON b.bucket >= w.first
CROSS JOIN LATERAL (SELECT sum(m.push_messages) AS pushed, sum(m.pop_messages) AS delivered, sum(m.ack_success) AS acked,
    sum(m.ack_failed) AS failed FROM queen.queue_minutes m WHERE m.bucket = b.bucket AND m.queue_id = w.queue_id) q
LEFT JOIN LATERAL (SELECT * FROM queen.group_minutes m WHERE m.bucket = b.bucket AND m.group_id = w.group_id LIMIT 1) g ON true
LEFT JOIN LATERAL (SELECT m.lag FROM queen.lag_minutes m
  WHERE m.bucket = b.bucket AND m.queue_id = w.queue_id AND m.group_id = 0 LIMIT 1) whole ON true
LEFT JOIN LATERAL (SELECT m.lag FROM queen.lag_minutes m
  WHERE m.bucket = b.bucket AND m.queue_id = w.queue_id AND m.group_id = w.group_id LIMIT 1) own ON true
GROUP BY 1, 2 ORDER BY 1, 2
