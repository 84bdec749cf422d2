-- Lists a group's cursors on each of its queues: by name, in one partition, or those that were slowest at the last census.
--
-- $1 group text, $2 rows_max bigint, $3 tenant uuid, $4 partition text or NULL, $5 slowest boolean, $6 queue text or NULL
SELECT g.name AS group_name, q.name AS queue_name, g.conflation, x.*
FROM (SELECT * FROM queen.consumer_groups WHERE name = $1) g
CROSS JOIN LATERAL (SELECT * FROM (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
  WHERE tenant = $3 AND ($6::text IS NULL OR name = $6) OFFSET 0) q
CROSS JOIN LATERAL (
  -- Only one branch runs, and it returns the partitions in the order of their names.
  SELECT p.name AS partition_name, c.* FROM (
    (SELECT * FROM queen.log_partitions WHERE $4::text IS NULL AND NOT $5 AND queue_id = q.id ORDER BY name)
    UNION ALL SELECT * FROM queen.partition_by_name(q.id, $4) WHERE $4 IS NOT NULL
    UNION ALL (SELECT * FROM queen.slowest_partitions(g.id) WHERE $5 ORDER BY name) OFFSET 0) p,
    queen.cursor_lag(q, g, p.id, p.log_start, p.last_offset, p.last_write_at) c
  LIMIT $2) x
ORDER BY $5 AND x.is_paused DESC, CASE WHEN $5 THEN x.lag END DESC, CASE WHEN NOT $5 THEN q.name END, x.partition_name LIMIT $2
