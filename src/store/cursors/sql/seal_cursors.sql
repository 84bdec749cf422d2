-- Moves cursors to the end of partitions that retention has emptied, unless they are leased or locked.
--
-- $1 group_ids int[], $2 partition_ids bigint[]
WITH emptied AS MATERIALIZED (
  SELECT c.partition_id, c.group_id, p.last_offset
  FROM unnest($1::int[], $2::bigint[]) AS u (group_id, partition_id)
  JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.partition_id])
  JOIN queen.log_consumers c ON c.partition_id = ANY (ARRAY[u.partition_id]) AND c.group_id = u.group_id
  WHERE p.log_start > p.last_offset AND c.committed < p.last_offset AND c.handed_out IS NULL
    AND (SELECT fenced FROM queen.consumer_groups WHERE id = u.group_id) IS NOT TRUE
    AND (c.worker_id IS NULL OR c.lease_expires_at <= clock_timestamp())
  ORDER BY u.partition_id, u.group_id FOR NO KEY UPDATE OF c SKIP LOCKED)
UPDATE queen.log_consumers c SET committed = e.last_offset, batch_retry_count = 0, last_error = NULL,
  total_consumed = queen.consumed(c), worker_id = NULL, batch_end = NULL,
  lease_expires_at = NULL, attempts = CASE WHEN c.attempt_end > e.last_offset THEN c.attempts END,
  attempt_start = CASE WHEN c.attempt_end > e.last_offset THEN c.attempt_start END,
  attempt_end = CASE WHEN c.attempt_end > e.last_offset THEN c.attempt_end END
FROM emptied e WHERE c.partition_id = ANY (ARRAY[e.partition_id]) AND c.group_id = e.group_id
