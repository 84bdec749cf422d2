-- Reads the per-minute statistics of the named queues, with one index lookup per queue and minute.
--
-- $1 queue names, $2 from, $3 to, $4 tenant
WITH wanted AS MATERIALIZED (SELECT q.id, q.name FROM unnest($1::text[]) AS n (name)
  CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.tenant = $4 AND q.name = n.name LIMIT 1) q)
SELECT b.bucket, q.name AS queue, m.*
FROM generate_series(date_trunc('minute', $2::timestamptz), $3::timestamptz, interval '1 minute') AS b (bucket)
CROSS JOIN wanted q CROSS JOIN LATERAL (
  SELECT sum(m.push_messages)::bigint AS push_messages, sum(m.pop_messages)::bigint AS pop_messages,
    sum(m.pop_empty)::bigint AS pop_empty, sum(m.ack_success)::bigint AS ack_success,
    sum(m.ack_failed)::bigint AS ack_failed, sum(m.lag_count)::bigint AS lag_count,
    sum(m.lag_ms_sum)::bigint AS lag_ms_sum, max(m.lag_ms_max) AS lag_ms_max,
    sum(m.parked_sum)::bigint AS parked_sum
  FROM queen.queue_minutes m WHERE m.bucket = b.bucket AND m.queue_id = q.id HAVING count(*) > 0) m
ORDER BY b.bucket, q.name
