-- Sets each queue's next check to the time when its oldest data can expire, which may be in the past. A queue without a retention period
-- gets `infinity`, and the row of a deleted queue is removed. Locked rows are skipped to avoid deadlocks, and so stay due.
--
--   $1 kind smallint   $2 queue_ids int[]   $3 tokens bigint[]   $4 interval_seconds float8
--   $5 gathering_queue_ids int[]   $6 gathering_seconds float8
WITH seen AS MATERIALIZED (
  SELECT u.* FROM (SELECT *, $1::smallint AS kind FROM unnest($2::int[], $3::bigint[]) AS u (queue_id, token) OFFSET 0) u
  CROSS JOIN LATERAL (SELECT FROM queen.retention_queues WHERE queue_id = u.queue_id AND (kind = u.kind) IS TRUE FOR UPDATE SKIP LOCKED) r),
gone AS (DELETE FROM queen.retention_queues r USING seen s WHERE r.queue_id = ANY (ARRAY[s.queue_id]) AND (r.kind = s.kind) IS TRUE
  AND (SELECT 1 FROM queen.queues q WHERE q.id = s.queue_id) IS NULL)
UPDATE queen.retention_queues r SET check_at = coalesce(n.at, 'infinity') FROM (
  SELECT s.queue_id, s.kind, s.token, CASE
    WHEN due_at > statement_timestamp()
      THEN greatest(due_at, statement_timestamp() + make_interval(secs => CASE WHEN q.max_wait_time_seconds > 0 THEN least($4, 2) ELSE $4 END))
    WHEN q.id = ANY ($5::int[]) AND q.max_wait_time_seconds <= 0 AND q.max_stored_bytes <= 0 THEN due_at + make_interval(secs => $6)
    ELSE due_at END AS at
  FROM seen s JOIN queen.queues q ON q.id = ANY (ARRAY[s.queue_id]),
    LATERAL (SELECT least(statement_timestamp(), (SELECT oldest_at FROM queen.log_age_lists WHERE kind = $1 AND queue_id = q.id
      ORDER BY oldest_at LIMIT 1)) + make_interval(secs => queen.list_period(q, $1)) AS due_at OFFSET 0) d) n
WHERE r.queue_id = ANY (ARRAY[n.queue_id]) AND (r.kind = n.kind) IS TRUE
  AND n.token = CASE WHEN isfinite(r.check_at) THEN (extract(epoch FROM r.check_at) * 1000000)::bigint END
