-- Updates one cursor after an ack, but only if the cursor is unchanged since `read_span.sql` read it.
--
--   The cursor:      $1 partition_id bigint, $2 group_id int
--   As it was read:  $3 committed bigint, $4 retry_count int, $5 batch_end bigint, $6 lease_id uuid, $7 is_live boolean
--   The new values:  $8 committed bigint, $9 retry_count int, $10 release_lease boolean,
--                    $11 retry_delay_seconds float8 (NULL keeps the current delay, and 0 clears it)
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
