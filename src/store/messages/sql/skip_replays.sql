-- Moves cursors past messages that were replayed for a different consumer group. Returns the queue of each moved cursor.
--
-- A cursor moves only if the given offset is still its next message. If more such messages follow directly, it skips up to 10,000 of them
-- too.
--
-- A lease can span skipped messages, so the cursor's retry count, retry delay and expired lease belong to a later message, and are kept. As
-- in a claim, the count is reset if retention has deleted its message. It is also reset if a skipped message was removed under the group's
-- lease, because the consumer may have failed it afterwards. If the next message is the one that failed, that delivery counts as its first
-- attempt.
--
-- $1 partition ids, $2 offsets, and either $3 the groups of the replays, to move the cursors of all others, or $4 the ids of the groups to
-- move and $5 the caller's leases
WITH u (partition_id, group_id, first, worker_id) AS MATERIALIZED (
  SELECT * FROM unnest($1::bigint[], $4::int[], $2::bigint[], $5::uuid[]) WHERE $4 IS NOT NULL
  UNION ALL SELECT r.partition_id, c.group_id, r.log_offset, NULL FROM unnest($1, $2, $3::text[]) AS r (partition_id, log_offset, group_name)
  CROSS JOIN LATERAL (SELECT group_id FROM queen.log_consumers WHERE partition_id = r.partition_id OFFSET 0) c
  WHERE $3 IS NOT NULL AND (SELECT name FROM queen.consumer_groups WHERE id = c.group_id) <> r.group_name),
held AS MATERIALIZED (
  SELECT l.place, u.first, u.worker_id, r.last, g.queue_id FROM u
  CROSS JOIN LATERAL (SELECT name, conflation, queue_id FROM queen.consumer_groups WHERE id = u.group_id AND NOT fenced OFFSET 0) g
  CROSS JOIN queen.partition_by_id(u.partition_id) p
  CROSS JOIN LATERAL (SELECT ctid AS place FROM queen.log_consumers
    WHERE greatest(committed + 1, p.log_start) = u.first AND handed_out IS NULL
      AND (worker_id IS NULL OR worker_id = u.worker_id OR lease_expires_at <= clock_timestamp())
      AND partition_id = u.partition_id AND group_id BETWEEN u.group_id AND u.group_id
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED) l
  CROSS JOIN LATERAL (
    WITH RECURSIVE run (last) AS (
      SELECT u.first UNION ALL
      SELECT run.last + 1 FROM run WHERE run.last < u.first + 10000 AND (
        SELECT coalesce(queen.hides(group_name, hidden_from, g.name), is_superseded AND g.conflation) FROM queen.group_replays
        WHERE partition_id = u.partition_id AND log_offset = run.last + 1))
    SELECT max(last) AS last FROM run WHERE l.place IS NOT NULL) r)
UPDATE queen.log_consumers c SET committed = h.last, total_consumed = c.total_consumed + (h.last - c.committed),
  batch_retry_count = CASE WHEN h.first > c.committed + 1 OR EXISTS (SELECT FROM queen.group_replays
      WHERE partition_id = c.partition_id AND log_offset BETWEEN h.first AND h.last AND c.group_id = ANY (leased_to))
    THEN 0 ELSE c.batch_retry_count END,
  expired_ends = CASE WHEN c.batch_end > h.last AND c.worker_id IS DISTINCT FROM h.worker_id
      AND NOT queen.is_auto_ack_lease(c.worker_id)
    THEN c.expired_ends || c.batch_end ELSE c.expired_ends END,
  batch_end = NULL, worker_id = NULL, lease_expires_at = NULL,
  lease_acquired_at = CASE WHEN c.not_before IS NOT NULL THEN c.lease_acquired_at END,
  last_error = CASE WHEN queen.error_offset(c.last_error) > h.last THEN c.last_error END,
  (attempts, attempt_start, attempt_end) = (SELECT 1, h.last + 1, h.last + 1
    WHERE c.batch_retry_count > 0 AND queen.error_offset(c.last_error) = h.last + 1)
FROM held h WHERE c.ctid = h.place RETURNING h.queue_id
