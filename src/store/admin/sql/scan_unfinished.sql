-- Scans cursors for jobs. The outer joins make a queue, group or partition without jobs count as a row. A job whose id hash has expired
-- matches every id. It returns the matches, and the last row that it may read.
-- $1 tenant, $2 queue, $3 partition, $4 the most rows to read, $5 the most rows to return, $6 group, $7 to start at this queue, $8 group,
-- $9 partition and $10 offset, $11 states, $12 id hash
SELECT nth = $4::bigint AS is_last, r.* FROM (SELECT *, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS nth FROM (
  SELECT q.name AS at_queue, coalesce(g.name, '') AS at_group, coalesce(p.name, '') AS at_key, coalesce(j.log_offset, 0) AS at_number,
    p.id AS partition_id, p.name AS partition_name, g.id AS group_id, g.name AS group_name, j.*
  FROM (SELECT id, name FROM queen.queues WHERE tenant = $1 AND name >= $7::text AND queen.matches_name(name, $2) ORDER BY name) q
  LEFT JOIN LATERAL (SELECT id, name, conflation FROM queen.consumer_groups WHERE queue_id = q.id
    AND (queue_id, name) >= (q.id, coalesce($6::text, CASE WHEN q.name = $7 THEN $8::text ELSE '' END))
    ORDER BY queue_id, name LIMIT CASE WHEN $6 IS NOT NULL THEN 1 END) g ON g.name = coalesce($6, g.name)
  LEFT JOIN LATERAL (SELECT id, name, log_start, last_offset FROM queen.log_partitions WHERE g.id IS NOT NULL AND queue_id = q.id
    AND name >= coalesce($3::text, CASE WHEN (q.name, g.name) = ($7, $8) THEN $9::text ELSE '' END)
    ORDER BY name LIMIT CASE WHEN $3 IS NOT NULL THEN 1 END) p ON p.name = coalesce($3, p.name)
  LEFT JOIN LATERAL queen.jobs_of_cursor(p.id, p.log_start, p.last_offset, g.id, g.name, g.conflation,
    CASE WHEN (q.name, g.name, p.name) = ($7, $8, $9) THEN $10::bigint ELSE 0 END, p.last_offset) j ON true LIMIT $4::bigint) r) r
WHERE nth = $4 OR state = ANY ($11::text[])
  AND ($12::bytea IS NULL OR (SELECT hash IN ($12, '') FROM queen.hash_at(r.partition_id, r.log_offset) hash) IS NOT FALSE) LIMIT $5::bigint
