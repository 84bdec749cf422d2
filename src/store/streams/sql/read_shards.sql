-- Reads the totals of shards, and the sizes of some of their keys.
-- $1 tenants, $2 query ids, $3 partition ids, $4 and $5 the positions of each shard's first and last key in $6, $7 whether vacuum is
-- blocked
SELECT s.state_id, s.consumer_group, q.name AS queue, coalesce(q.encryption_enabled, false) AS encrypts,
  coalesce(t.keys, 0) AS keys, coalesce(t.bytes, 0) AS bytes, t.updated_at, t.generation,
  CASE WHEN u.first_key <= u.last_key AND (t.generation IS NULL OR $7 AND t.changes > t.keys + 200)
    THEN nextval('queen.row_ids') ELSE coalesce(t.generation, 0) END AS next_generation,
  ARRAY(SELECT coalesce((SELECT bytes FROM queen.stream_state
      WHERE partition_id = u.partition_id AND state_id = s.state_id AND generation = t.generation AND key = named.key), 0)
    FROM unnest(($6::text[])[u.first_key:u.last_key]) AS named (key)) AS sizes
FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::int[], $5::int[]) WITH ORDINALITY
  AS u (tenant, query_id, partition_id, first_key, last_key, ord)
LEFT JOIN LATERAL (SELECT tenant, state_id, consumer_group FROM queen.stream_queries WHERE id = u.query_id OFFSET 0) s
  ON s.tenant = u.tenant
LEFT JOIN LATERAL (SELECT tenant, name, encryption_enabled FROM queen.queues
  WHERE id = (SELECT queue_id FROM queen.partition_by_id(u.partition_id)) OFFSET 0) q ON q.tenant = u.tenant
LEFT JOIN queen.shard_by_key(u.partition_id, s.state_id) t ON true ORDER BY u.ord
