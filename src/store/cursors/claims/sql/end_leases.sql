-- Ends ordered leases, and returns the live ones that it had to skip. A lease whose delivery counts only expires.
--
-- $1 partition_ids bigint[], $2 group_ids int[], $3 lease_ids uuid[], $4 counts_delivery boolean
WITH u AS MATERIALIZED (SELECT * FROM unnest($1::bigint[], $2::int[], $3::uuid[]) AS u (partition_id, group_id, worker_id)),
held AS MATERIALIZED (
  SELECT u.* FROM u JOIN queen.log_consumers c ON c.partition_id = ANY (ARRAY[u.partition_id]) AND c.group_id = u.group_id
  WHERE c.worker_id = u.worker_id AND (SELECT fenced FROM queen.consumer_groups WHERE id = u.group_id) IS NOT TRUE
  ORDER BY u.partition_id, u.group_id FOR NO KEY UPDATE OF c SKIP LOCKED),
freed AS (
  UPDATE queen.log_consumers c SET worker_id = CASE WHEN $4 THEN c.worker_id END, batch_end = CASE WHEN $4 THEN c.batch_end END,
    lease_expires_at = CASE WHEN $4 THEN least(c.lease_expires_at, statement_timestamp()) END,
    attempts = CASE WHEN $4 THEN c.attempts WHEN c.attempts > 1 THEN c.attempts - 1 END,
    attempt_start = CASE WHEN $4 OR c.attempts > 1 THEN c.attempt_start END,
    attempt_end = CASE WHEN $4 THEN c.attempt_end WHEN c.attempts > 1 THEN c.attempt_start END
  FROM held h WHERE c.partition_id = ANY (ARRAY[h.partition_id]) AND c.group_id = h.group_id AND c.worker_id = h.worker_id)
SELECT u.* FROM u JOIN queen.log_consumers c ON c.partition_id = ANY (ARRAY[u.partition_id]) AND c.group_id = u.group_id
WHERE c.worker_id = u.worker_id AND c.lease_expires_at > statement_timestamp()
EXCEPT SELECT * FROM held
