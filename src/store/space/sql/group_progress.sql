-- What a group has finished and holds in one page of partitions. It returns a row for each group, and one without a group for the whole
-- page. `held_at` is the latest time up to now at which the group had a paused partition or a delayed retry.
--
--   $1 queue_id int   $2 before text   $3 size bigint   $4 skips boolean   $5 group_id int   $6 reads_all_groups boolean
SELECT c.group_id, count(DISTINCT p.id) AS partitions, min(p.name) AS last,
  coalesce(sum(greatest(c.committed + 1 - p.log_start, 0)), 0)::bigint AS finished,
  bool_or(c.group_id = $5 AND (c.leased_until IS NOT NULL OR c.message_leases > 0)) IS TRUE AS is_leased,
  max(least(h.until, now())) FILTER (WHERE h.until IS NOT NULL) AS held_at
FROM queen.descending_page($1, $2, $3, $4) p
LEFT JOIN LATERAL (
  SELECT * FROM queen.position_of($5, p.id, p.log_start, p.last_offset, p.last_write_at) WHERE NOT $6
  UNION ALL SELECT * FROM queen.positions(p.queue_id, p.id, p.log_start, p.last_offset, p.last_write_at) WHERE $6) c ON true
LEFT JOIN LATERAL (
  SELECT greatest(c.last_paused_at, CASE WHEN c.handed_out IS NULL THEN c.not_before ELSE (
    SELECT max(due_at) FILTER (WHERE lease_id IS NULL AND is_waiting IS NOT TRUE) FROM queen.deliveries
    WHERE partition_id = c.partition_id AND group_id = c.group_id AND log_offset > greatest(c.committed, p.log_start - 1)) END) AS until
  WHERE c.group_id = $5 OFFSET 0) h ON true
GROUP BY ROLLUP (c.group_id)
