-- Lists the cursors whose oldest uncompleted message has a given age, oldest first. It reads the groups and the partitions of each queue once.
-- The partitions are sorted by id, so that consecutive lookups of cursors and segments use the same pages.
--
-- $1 seconds_min float8, $2 rows_max bigint, $3 tenant uuid
SELECT g.name AS group_name, (SELECT name FROM queen.queues WHERE id = g.queue_id) AS queue_name, g.conflation, x.*
FROM (
  SELECT c.* FROM (SELECT * FROM queen.queues WHERE tenant = $3 OFFSET 0) q CROSS JOIN LATERAL (
    WITH partitions AS MATERIALIZED (
      SELECT id, name, log_start, last_offset, last_write_at FROM queen.log_partitions WHERE queue_id = q.id ORDER BY id + 0)
    SELECT c.* FROM (SELECT * FROM queen.consumer_groups WHERE queue_id + 0 = q.id AND mode IS NOT NULL) g, LATERAL (
      SELECT p.name AS partition_name, c.* FROM partitions p, queen.cursor_lag(q, g, p.id, p.log_start, p.last_offset, p.last_write_at) c OFFSET 0) c
    UNION ALL
    -- A queue may have too many groups that have never popped for one lookup each.
    SELECT p.name, c.* FROM partitions p, LATERAL (SELECT group_id FROM queen.log_consumers WHERE partition_id = p.id OFFSET 0) k,
      LATERAL (SELECT * FROM queen.consumer_groups WHERE id = k.group_id AND mode IS NULL OFFSET 0) g,
      queen.cursor_lag(q, g, p.id, p.log_start, p.last_offset, p.last_write_at) c
    WHERE (SELECT * FROM queen.unregistered_group(q.id)) IS NOT NULL) c
  WHERE c.oldest_at <= statement_timestamp() - make_interval(secs => $1) ORDER BY c.oldest_at, c.partition_id, c.group_id LIMIT $2) x
CROSS JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE id = x.group_id OFFSET 0) g
ORDER BY x.oldest_at, x.partition_id, x.group_id
