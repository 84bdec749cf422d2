-- Returns resource usage and activity per time interval and broker, oldest first.
--
-- $1 from, $2 to, $3 minutes per interval, $4 broker or NULL, $5 points_max
SELECT date_bin(make_interval(mins => $3), m.bucket, 'epoch') AS bucket, m.broker,
  max(m.bucket) AS last_seen, (array_agg(m.pid ORDER BY m.bucket DESC))[1] AS pid,
  ARRAY[avg(cpu_user), min(cpu_user), max(cpu_user), (array_agg(cpu_user ORDER BY m.bucket DESC))[1]]::float8[] AS cpu_user,
  ARRAY[avg(cpu_system), min(cpu_system), max(cpu_system), (array_agg(cpu_system ORDER BY m.bucket DESC))[1]]::float8[] AS cpu_system,
  ARRAY[avg(rss_bytes), min(rss_bytes), max(rss_bytes), (array_agg(rss_bytes ORDER BY m.bucket DESC))[1]]::float8[] AS rss_bytes,
  ARRAY[avg(pool_size), min(pool_size), max(pool_size), (array_agg(pool_size ORDER BY m.bucket DESC))[1]]::float8[] AS pool_size,
  ARRAY[avg(pool_idle), min(pool_idle), max(pool_idle), (array_agg(pool_idle ORDER BY m.bucket DESC))[1]]::float8[] AS pool_idle,
  ARRAY[avg(pool_active), min(pool_active), max(pool_active), (array_agg(pool_active ORDER BY m.bucket DESC))[1]]::float8[] AS pool_active,
  ARRAY[avg(uptime_seconds), min(uptime_seconds), max(uptime_seconds), (array_agg(uptime_seconds ORDER BY m.bucket DESC))[1]]::float8[] AS uptime_seconds,
  sum(m.loop_lag_count)::bigint AS loop_lag_count, sum(m.loop_lag_us_sum)::bigint AS loop_lag_us_sum,
  max(m.loop_lag_us_max) AS loop_lag_us_max, max(m.waiting_max) AS waiting_max,
  sum(m.push_requests)::bigint AS push_requests, sum(m.push_messages)::bigint AS push_messages,
  sum(m.pop_requests)::bigint AS pop_requests, sum(m.pop_messages)::bigint AS pop_messages,
  sum(m.ack_requests)::bigint AS ack_requests, sum(m.ack_success)::bigint AS ack_success,
  sum(m.ack_failed)::bigint AS ack_failed, sum(m.transactions)::bigint AS transactions,
  sum(m.dead_letters)::bigint AS dead_letters, sum(m.db_errors)::bigint AS db_errors,
  sum(m.lag_count)::bigint AS lag_count, sum(m.lag_ms_sum)::bigint AS lag_ms_sum,
  max(m.lag_ms_max) AS lag_ms_max
FROM queen.broker_minutes m
WHERE m.bucket >= date_bin(make_interval(mins => $3), $1, 'epoch') AND m.bucket <= $2
  AND ($4::text IS NULL OR m.broker = $4)
GROUP BY 1, m.broker ORDER BY 1, 2 LIMIT $5
