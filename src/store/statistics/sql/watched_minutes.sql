-- Returns each queue's counters for its latest completed minute, or else for the current one.
--
-- $1 queue_ids int[], $2 earlier minutes to try, $3 seconds within which a minute is written
SELECT u.queue_id, extract(epoch FROM clock_timestamp() - m.bucket)::float8 AS age, m.push_requests,
  m.push_messages, m.pop_messages, m.pop_empty, m.ack_success, m.ack_failed, m.transactions, m.conflated,
  m.lag_ms_avg, m.lag_ms_max, m.parked
FROM unnest($1::int[]) AS u (queue_id)
CROSS JOIN LATERAL (SELECT b.bucket, m.* FROM generate_series(-1, $2) AS minutes (ago)
  CROSS JOIN LATERAL (SELECT date_trunc('minute', clock_timestamp() - make_interval(secs => $3))
      - make_interval(mins => minutes.ago)
    AS bucket) b
  CROSS JOIN LATERAL (SELECT count(*) AS brokers, sum(m.push_requests)::bigint AS push_requests,
      sum(m.push_messages)::bigint AS push_messages, sum(m.pop_messages)::bigint AS pop_messages,
      sum(m.pop_empty)::bigint AS pop_empty, sum(m.ack_success)::bigint AS ack_success,
      sum(m.ack_failed)::bigint AS ack_failed, sum(m.transactions)::bigint AS transactions,
      sum(m.conflated)::bigint AS conflated,
      (sum(m.lag_ms_sum) / greatest(sum(m.lag_count), 1))::float8 AS lag_ms_avg,
      max(m.lag_ms_max) AS lag_ms_max,
      sum(m.parked_sum::float8 / greatest(m.parked_samples, 1)) AS parked
    FROM queen.queue_minutes m
    WHERE m.bucket = ANY (ARRAY[b.bucket]) AND m.queue_id = u.queue_id) m
  WHERE m.brokers > 0 ORDER BY minutes.ago <= 0, minutes.ago LIMIT 1) m
