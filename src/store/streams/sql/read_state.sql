-- Reads a query's state for one partition. It returns no row for an unknown partition, and a row of NULLs if no key matches.
-- $1 tenant, $2 query id, $3 partition id, $4 key prefix, $5 latest window end, $6 keys (none selects all)
SELECT k.key, k.value, k.updated_at, CASE WHEN k.is_encrypted THEN q.name END
FROM queen.partition_by_id($3) p CROSS JOIN LATERAL (SELECT tenant, name FROM queen.queues WHERE id = p.queue_id OFFSET 0) q
LEFT JOIN (SELECT tenant, state_id FROM queen.stream_queries WHERE id = $2 OFFSET 0) s ON s.tenant = $1
LEFT JOIN queen.shard_by_key($3, s.state_id) t ON true
LEFT JOIN LATERAL (
  SELECT * FROM queen.stream_state WHERE cardinality($6::text[]) = 0 AND partition_id = $3 AND state_id = s.state_id AND generation = t.generation
  UNION ALL SELECT k.* FROM (SELECT DISTINCT unnest($6) AS key) u, LATERAL (SELECT * FROM queen.stream_state
    WHERE partition_id = $3 AND state_id = s.state_id AND generation = t.generation AND key = u.key OFFSET 0) k
  OFFSET 0) k ON starts_with(k.key, $4) AND ($5::float8 IS NULL OR k.window_end <= $5)
WHERE q.tenant = $1
