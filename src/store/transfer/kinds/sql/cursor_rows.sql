-- The `FROM` item `t` with the cursors of the partition `p` in the queue `q`, and those that an export adds.
LATERAL (SELECT * FROM (
SELECT ctid, q.group_names ->> group_id::text AS name, committed, coalesce(total_consumed, committed + 1) AS consumed,
  batch_retry_count AS retries, attempts, attempt_start, attempt_end, expired_ends, not_before, handed_out, lease_acquired_at, paused_until,
  pause_set_at, CASE WHEN queen.error_offset(last_error) > committed THEN last_error END AS last_error,
  queen.held_job(c) AS held_offset, queen.has_crash_pause(c)
FROM queen.log_consumers c WHERE partition_id = p.id
UNION ALL SELECT NULL, name, exact, 0::bigint, 0, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL FROM (
  SELECT name, subscribed_at, queen.last_skipped(p.id, p.log_start, p.last_offset, subscribed_at, snapshot, snapshot_origin) AS exact
  FROM queen.consumer_groups g
  WHERE q.has_snapshots AND g.queue_id + 0 = q.id AND g.mode IS NOT NULL AND g.mode = 'new' AND g.snapshot IS NOT NULL
    AND p.last_write_at >= g.subscribed_at - interval '1 minute'
    AND (coalesce(p.created_at, p.last_write_at) < g.subscribed_at OR (SELECT pg_visible_in_snapshot(s.writer, g.snapshot)
      FROM queen.log_segments s WHERE s.partition_id = p.id AND s.base_offset >= p.log_start ORDER BY s.base_offset LIMIT 1))
    AND (SELECT 1 FROM queen.log_consumers WHERE partition_id = p.id AND group_id = g.id LIMIT 1) IS NULL OFFSET 0) g
WHERE q.has_snapshots AND exact <> queen.last_skipped(p.id, p.log_start, p.last_offset, subscribed_at, NULL, NULL)
OFFSET 0) c WHERE name IS NOT NULL OFFSET 0) t
