-- Updates one cursor after an ack if it is unchanged since it was read, and in that case also inserts a dead letter.
--
--   The cursor:      $1 partition_id bigint, $2 group_id int
--   As it was read:  $3 committed bigint, $4 retry_count int, $5 batch_end bigint, $6 lease_id uuid, $7 is_live boolean
--   The new values:  $8 committed bigint, $9 retry_count int, $10 release_lease boolean,
--                    $11 retry_delay_seconds float8 (NULL keeps the current delay, and 0 clears it)
--   The dead letter: $12 id uuid, $13 tenant uuid, $14 queue_id int, $15 log_offset bigint, $16 group_name text,
--                    $17 queue_name text, $18 partition_name text, $19 message_id uuid, $20 transaction_id text,
--                    $21 payload bytea, $22 reason text, $23 message_created_at timestamptz, $24 is_encrypted boolean,
--                    $25 headers text, $26 retry_count int
WITH settled AS (
  UPDATE queen.log_consumers c
  SET committed = $8, total_consumed = c.total_consumed + ($8 - c.committed), batch_retry_count = $9,
    attempts = CASE WHEN c.attempt_end > $8 THEN c.attempts END,
    attempt_start = CASE WHEN c.attempt_end > $8 THEN c.attempt_start END,
    attempt_end = CASE WHEN c.attempt_end > $8 THEN c.attempt_end END,
    batch_end = CASE WHEN $10 THEN NULL ELSE c.batch_end END,
    worker_id = CASE WHEN $10 THEN NULL ELSE c.worker_id END,
    lease_expires_at = CASE WHEN $10 THEN NULL ELSE c.lease_expires_at END,
    -- Without a lease, this is the time at which the delay began (`store/clock/repair.rs`).
    lease_acquired_at = CASE WHEN $11::float8 > 0 THEN clock_timestamp()
      WHEN $10 AND c.not_before IS NULL THEN NULL ELSE c.lease_acquired_at END,
    not_before = CASE WHEN $11::float8 IS NULL THEN c.not_before
      WHEN $11 > 0 THEN clock_timestamp() + make_interval(secs => $11) END
  WHERE c.ctid = (SELECT ctid FROM queen.log_consumers
      WHERE partition_id = $1 AND group_id BETWEEN $2 AND $2 ORDER BY group_id DESC LIMIT 1)
    AND c.committed = $3 AND c.batch_retry_count = $4 AND c.handed_out IS NULL
    AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = $2) IS NOT FALSE
    AND c.batch_end IS NOT DISTINCT FROM $5 AND c.worker_id IS NOT DISTINCT FROM $6
    AND coalesce(c.lease_expires_at > clock_timestamp(), false) = $7
  RETURNING 1)
INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
  message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers)
SELECT $12, $13, $14, $1, $15, $16, $17, $18, $19, $20, $21, $22, $26, $23, $24, $25 FROM settled
