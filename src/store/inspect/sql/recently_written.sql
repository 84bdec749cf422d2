-- Lists the partitions that were written since a time, most recent first. A filter that is NULL matches everything.
--
-- $1 queue name, $2 namespace, $3 task, $4 partition name, $5 recent partition ids, $6 since, $7 queues_max, $8 results_max,
-- $9 candidates_max, $10 tenant
WITH wanted AS MATERIALIZED (
  SELECT q.id FROM queen.queues q LEFT JOIN LATERAL (SELECT * FROM queen.stats s WHERE s.queue_id = q.id LIMIT 1) s ON true
  WHERE q.tenant = $10 AND queen.matches_name(q.name, $1) AND ($2::text IS NULL OR q.namespace = $2) AND ($3::text IS NULL OR q.task = $3)
  ORDER BY s.last_write_at DESC NULLS LAST, q.id DESC LIMIT $7),
named AS MATERIALIZED (
  SELECT p.id FROM wanted w CROSS JOIN LATERAL (
    SELECT id FROM queen.log_partitions p WHERE p.queue_id = w.id AND queen.matches_name(p.name, $4) AND p.last_write_at >= $6 ORDER BY p.name LIMIT $9) p LIMIT $9),
bounds AS (SELECT (SELECT count(*) FROM wanted) >= $7 OR (SELECT count(*) FROM named) >= $9 AS reached)
SELECT p.id, p.name, q.name AS queue_name, q.namespace, q.task, q.priority, p.last_write_at, b.reached
FROM bounds b CROSS JOIN (SELECT id FROM named UNION SELECT unnest($5::bigint[])) c
CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions p WHERE p.id = c.id LIMIT 1) p
CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.id = p.queue_id LIMIT 1) q
WHERE q.tenant = $10 AND p.last_offset >= 0 AND p.last_write_at >= $6
  AND ($1::text IS NULL OR q.name = $1) AND ($2::text IS NULL OR q.namespace = $2)
  AND ($3::text IS NULL OR q.task = $3) AND ($4::text IS NULL OR p.name = $4)
ORDER BY p.last_write_at DESC, p.id DESC LIMIT $8
