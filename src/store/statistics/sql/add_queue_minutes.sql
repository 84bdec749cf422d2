-- Adds one broker's counters of each queue for one minute.
--
-- $1 key jsonb: the minute, the broker and the write. $2 counters jsonb. Both are keyed by column name.
INSERT INTO queen.queue_minutes AS m SELECT * FROM jsonb_populate_recordset(jsonb_populate_record(NULL::queen.queue_minutes, $1), $2)
ON CONFLICT (bucket, queue_id, broker) DO UPDATE SET
  push_requests = m.push_requests + excluded.push_requests, push_messages = m.push_messages + excluded.push_messages,
  pop_messages = m.pop_messages + excluded.pop_messages, pop_empty = m.pop_empty + excluded.pop_empty,
  ack_requests = m.ack_requests + excluded.ack_requests, ack_success = m.ack_success + excluded.ack_success,
  ack_failed = m.ack_failed + excluded.ack_failed, transactions = m.transactions + excluded.transactions,
  conflated = m.conflated + excluded.conflated, partitions_created = m.partitions_created + excluded.partitions_created,
  partitions_deleted = m.partitions_deleted + excluded.partitions_deleted, lag_count = m.lag_count + excluded.lag_count,
  lag_ms_sum = m.lag_ms_sum + excluded.lag_ms_sum, parked_sum = m.parked_sum + excluded.parked_sum,
  parked_samples = m.parked_samples + excluded.parked_samples, lag_ms_max = greatest(m.lag_ms_max, excluded.lag_ms_max)
