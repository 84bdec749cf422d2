-- Adds one broker's counters for one minute, unless this write has already done so.
--
-- $1 key jsonb: the minute, the broker and the write. $2 counters jsonb. Both are keyed by column name.
INSERT INTO queen.broker_minutes AS m SELECT * FROM jsonb_populate_record(jsonb_populate_record(NULL::queen.broker_minutes, $1), $2)
ON CONFLICT (bucket, broker) DO UPDATE SET
  push_requests = m.push_requests + excluded.push_requests, push_messages = m.push_messages + excluded.push_messages,
  pop_requests = m.pop_requests + excluded.pop_requests, pop_messages = m.pop_messages + excluded.pop_messages,
  ack_requests = m.ack_requests + excluded.ack_requests, ack_success = m.ack_success + excluded.ack_success,
  ack_failed = m.ack_failed + excluded.ack_failed, transactions = m.transactions + excluded.transactions,
  dead_letters = m.dead_letters + excluded.dead_letters, db_errors = m.db_errors + excluded.db_errors,
  loop_lag_count = m.loop_lag_count + excluded.loop_lag_count, loop_lag_us_sum = m.loop_lag_us_sum + excluded.loop_lag_us_sum,
  lag_count = m.lag_count + excluded.lag_count, lag_ms_sum = m.lag_ms_sum + excluded.lag_ms_sum,
  loop_lag_us_max = greatest(m.loop_lag_us_max, excluded.loop_lag_us_max), waiting_max = greatest(m.waiting_max, excluded.waiting_max),
  lag_ms_max = greatest(m.lag_ms_max, excluded.lag_ms_max), pid = excluded.pid, cpu_user = excluded.cpu_user,
  cpu_system = excluded.cpu_system, rss_bytes = excluded.rss_bytes, pool_size = excluded.pool_size, pool_idle = excluded.pool_idle,
  pool_active = excluded.pool_active, uptime_seconds = excluded.uptime_seconds, last_write = excluded.last_write
WHERE m.last_write <> excluded.last_write
