-- Lists a group's position in the partitions where it lags most, or in those whose names match a pattern.
--
-- $1 queue_id int, $2 group text, $3 pattern text or '', $4 limit bigint, $5 deliveries from which a message is stuck
SELECT x.*, s.created_at AS oldest_at,
  greatest((SELECT batch_retry_count FROM queen.cursor_by_key(x.partition_id, x.group_id)), (
    SELECT max(failures) FROM queen.unfinished_messages(x.partition_id, x.group_id, x.committed, x.handed_out)), 0) AS retries,
  (x.lag > x.leased AND queen.is_at_limit(q, x.partition_id, x.group_id, x.running, x.rate_at)) IS TRUE AS is_full
FROM (
  SELECT p.id AS partition_id, p.name, c.group_id, w.committed, c.handed_out, c.running, c.rate_at, n.lag, c.is_paused IS TRUE AS is_paused,
    c.pause_ends_at, (c.is_paused AND c.pause_ends_at IS NULL) IS TRUE AS awaits_resume, c.leased_until AS lease_expires_at,
    CASE WHEN c.leased_until IS NOT NULL THEN c.worker_id END AS worker_id, coalesce(c.message_leases, 0) AS message_leases,
    CASE WHEN c.leased_until IS NULL THEN coalesce(c.leased_messages, 0) ELSE greatest(least(c.batch_end - w.committed, n.lag), 0) END AS leased,
    CASE WHEN c.not_before > statement_timestamp() AND isfinite(c.not_before) THEN c.not_before END AS retry_at,
    CASE WHEN c.uncharged_attempts >= $5 AND p.last_offset > w.committed THEN c.uncharged_attempts ELSE 0 END AS stuck_deliveries,
    greatest(count(*) OVER (), counted.partitions) AS matches
  FROM (SELECT (SELECT id FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2) AS id OFFSET 0) g
  -- A wide queue's slowest partitions are those of its last census.
  LEFT JOIN LATERAL (SELECT ready + leased + waiting + limited + paused AS partitions FROM queen.group_stats
    WHERE $3 = '' AND cursors > 10000 AND group_id = g.id OFFSET 0) counted ON true
  CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions WHERE queue_id = $1 AND counted.partitions IS NULL
    UNION ALL SELECT * FROM queen.slowest_partitions(g.id) WHERE counted.partitions IS NOT NULL OFFSET 0) p
  LEFT JOIN queen.position_of(g.id, p.id, p.log_start, p.last_offset, p.last_write_at) c ON true
  CROSS JOIN LATERAL (SELECT greatest(c.committed, p.log_start - 1) AS committed) w
  CROSS JOIN LATERAL (SELECT p.last_offset - greatest(w.committed, c.net_position) AS lag) n
  WHERE ($3 = '' OR p.name ~ $3) AND ($3 <> '' OR p.last_offset > w.committed OR c.is_paused)
  ORDER BY awaits_resume DESC, stuck_deliveries DESC, lag DESC, p.name LIMIT $4) x
CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = $1 OFFSET 0) q
LEFT JOIN LATERAL (SELECT created_at FROM queen.log_segments
  WHERE x.lag > 0 AND partition_id = x.partition_id AND base_offset <= x.committed + 1 ORDER BY base_offset DESC LIMIT 1) s ON true
ORDER BY x.awaits_resume DESC, x.stuck_deliveries DESC, x.lag DESC, x.name
