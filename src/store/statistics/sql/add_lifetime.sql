-- Adds one broker's counters for one minute to the all-time totals.
--
-- $1 key jsonb: the minute, the broker and the write. $2 counters jsonb. Both are keyed by column name.
INSERT INTO queen.lifetime AS m SELECT * FROM jsonb_populate_record(jsonb_populate_record(NULL::queen.lifetime, $1 || '{"one": true}'), $2)
ON CONFLICT (one) DO UPDATE SET
  push_requests = m.push_requests + excluded.push_requests, push_messages = m.push_messages + excluded.push_messages,
  pop_requests = m.pop_requests + excluded.pop_requests, pop_messages = m.pop_messages + excluded.pop_messages,
  ack_requests = m.ack_requests + excluded.ack_requests, ack_success = m.ack_success + excluded.ack_success,
  ack_failed = m.ack_failed + excluded.ack_failed, transactions = m.transactions + excluded.transactions,
  dead_letters = m.dead_letters + excluded.dead_letters, db_errors = m.db_errors + excluded.db_errors
