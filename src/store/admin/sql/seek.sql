-- Moves the cursors of group $2 in the partitions $1. It first locks the partitions against deletion, which does not block pushes. It then
-- writes the cursors. Both happen in partition id order.
--
-- $6 is true for a seek of one partition, and false for a seek of the whole queue. $5 is the sequence number of the group's latest
-- whole-queue seek, which may still be running.
--
-- - A seek of one partition stores $5 in the cursor.
-- - A seek of the whole queue skips cursors that hold $5, because a newer seek has moved them. It also skips cursors that are already at
--   the target and have no lease or retry state.
--
-- $7 is true for a seek that only rewinds. It leaves a cursor alone that has not reached the target. If an unordered partition has
-- unfinished messages before the target, it lowers only `handed_out`, so that they keep their deliveries. These decisions need no lock: a
-- concurrent pop or ack only moves a cursor forwards, and counts as later than the seek.
--
-- Returns the number of partitions, the number of skipped messages, and whether another transaction created one of the cursors
-- concurrently. The statement cannot see such a cursor, so the caller must then run the statement again.
--
-- $1 partition ids, $2 group id, $3 target time, $4 target offset, $5 number of the seek, $6 is_alone, $7 only rewinds
WITH lanes AS MATERIALIZED (
  SELECT p.id, p.log_start, p.last_offset, p.last_write_at FROM queen.log_partitions p
  WHERE p.id = ANY ($1) ORDER BY p.id FOR KEY SHARE),
reader AS MATERIALIZED (SELECT * FROM queen.consumer_groups WHERE id = $2),
places AS (SELECT *, (SELECT * FROM queen.seek_target(id, log_start, last_offset, last_write_at, $3, $4)) AS committed FROM lanes OFFSET 0),
compared AS MATERIALIZED (
  SELECT p.id, p.committed, $2::int AS group_id, CASE WHEN $6::boolean THEN $5::int END AS sought_after,
    c.committed IS NULL AS is_missing, c.committed IS NOT NULL OR g.mode IS NOT NULL AS has_position,
    greatest(c.committed, c.handed_out, p.log_start - 1, CASE WHEN c.committed IS NULL AND g.mode IS NOT NULL
      THEN (SELECT * FROM queen.start_of(g, p.id, p.log_start, p.last_offset, p.last_write_at)) END) AS reached,
    (SELECT count(*) FROM queen.deliveries WHERE c.handed_out IS NOT NULL AND partition_id = p.id AND group_id = g.id
      AND log_offset > greatest(c.committed, p.log_start - 1) AND log_offset <= p.committed) AS unfinished_before
  FROM places p CROSS JOIN reader g
  LEFT JOIN queen.cursor_by_key(p.id, $2) c ON true WHERE $6 OR c.sought_after IS DISTINCT FROM $5),
targets AS MATERIALIZED (SELECT *, $7::boolean AND unfinished_before > 0 AS keeps_deliveries FROM compared
  WHERE NOT $7 OR NOT has_position OR committed < reached OR committed = reached AND unfinished_before = 0 ORDER BY id),
missing AS MATERIALIZED (SELECT * FROM targets WHERE is_missing),
created AS (INSERT INTO queen.log_consumers (partition_id, group_id, committed, sought_after)
  SELECT DISTINCT ON (id, group_id) id, group_id, committed, sought_after FROM missing WHERE (id, group_id) NOT IN (
    SELECT * FROM queen.lock_cursor_keys(ARRAY (SELECT id FROM missing), ARRAY (SELECT group_id FROM missing)))
  ORDER BY id, group_id RETURNING partition_id),
moved AS (UPDATE queen.log_consumers c SET sought_after = t.sought_after, total_consumed = queen.consumed(c),
    committed = CASE WHEN t.keeps_deliveries THEN least(c.committed, t.committed) ELSE t.committed END,
    handed_out = CASE WHEN t.keeps_deliveries THEN t.committed END, handed_at = CASE WHEN t.keeps_deliveries THEN c.handed_at END,
    next_due = CASE WHEN t.keeps_deliveries THEN c.next_due END,
    running = CASE WHEN t.keeps_deliveries THEN (SELECT array_agg(slot) FROM unnest(c.running) slot WHERE slot <= t.committed) END,
    batch_retry_count = 0, attempts = NULL, attempt_start = NULL, attempt_end = NULL, batch_end = NULL, worker_id = NULL,
    lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL, expired_ends = NULL, last_error = NULL,
    paused_until = CASE WHEN NOT queen.has_crash_pause(c) THEN c.paused_until END
  FROM targets t WHERE NOT t.is_missing AND c.partition_id = ANY (ARRAY[t.id]) AND c.group_id = t.group_id
    AND ($6 OR (c.sought_after IS DISTINCT FROM $5 AND (
      (c.committed, c.batch_retry_count) IS DISTINCT FROM (t.committed, 0)
      OR num_nonnulls(c.handed_out, c.batch_end, c.worker_id, c.not_before, c.attempts, c.attempt_start, c.attempt_end, c.expired_ends, c.last_error) > 0))))
SELECT count(*),
  (SELECT coalesce(sum(greatest(committed - reached, 0) + unfinished_before), 0)::bigint FROM targets
   WHERE NOT $7 AND (NOT is_missing OR id IN (SELECT partition_id FROM created))),
  (SELECT count(*) FROM created) < (SELECT count(*) FROM missing) FROM lanes
