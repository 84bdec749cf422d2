-- Stores and deletes stream state keys, and updates their totals. Background cleanup takes no advisory lock, so it can delete a shard's
-- totals concurrently. This statement then inserts them again.
-- For each shard: $1 partition id, $2 state id, $3 generation, $4 the partition's UUID, $5 keys, $6 bytes, $7 time to keep, $8 changes
-- For each deleted key: $9 index of its shard, $10 key
-- For each stored key: $11 index of its shard, $12 key, $13 value, $14 is_encrypted, $15 bytes, $16 window end
-- $17 whether to record deletions
WITH deleted AS (
  DELETE FROM queen.stream_state k USING (SELECT ($1::bigint[])[shard] AS partition_id, ($2::bigint[])[shard] AS state_id,
    ($3::bigint[])[shard] AS generation, key FROM unnest($9::int[], $10::text[]) AS u (shard, key) OFFSET 0) u
  WHERE k.partition_id = ANY (ARRAY[u.partition_id]) AND k.state_id = u.state_id AND k.generation = u.generation AND k.key = u.key),
stored AS (
  INSERT INTO queen.stream_state (partition_id, state_id, generation, key, value, is_encrypted, bytes, window_end, updated_at)
  SELECT $1[shard], $2[shard], $3[shard], key, value, is_encrypted, bytes, window_end, statement_timestamp()
  FROM unnest($11::int[], $12::text[], $13::text[], $14::boolean[], $15::int[], $16::float8[])
    AS u (shard, key, value, is_encrypted, bytes, window_end)
  ON CONFLICT (partition_id, state_id, generation, key) DO UPDATE SET value = excluded.value, is_encrypted = excluded.is_encrypted,
    bytes = excluded.bytes, window_end = excluded.window_end, updated_at = excluded.updated_at),
given AS MATERIALIZED (SELECT n.*, t.place
  FROM unnest($1, $2, $3, $4::uuid[], $5::bigint[], $6::bigint[], $7::timestamptz[], $8::bigint[]) WITH ORDINALITY
    AS n (partition_id, state_id, generation, wire_id, keys, bytes, updated_at, changes, nth)
  LEFT JOIN LATERAL (SELECT ctid AS place
    FROM queen.stream_shards WHERE partition_id = n.partition_id AND state_id = n.state_id AND row_id > coalesce((
      SELECT * FROM queen.last_deletion('00000000-0000-0000-0000-000000000000', 'shards', n.partition_id::text, n.state_id::text)), -1)
    ORDER BY row_id DESC LIMIT 1) t ON true),
gone AS (DELETE FROM queen.stream_shards t USING given g WHERE g.keys = 0 AND t.ctid = g.place
  RETURNING t.row_id, t.partition_id, t.state_id),
recorded AS (INSERT INTO queen.deleted_names (row_id, tenant, kind, scope, key)
  SELECT queen.deletion_mark(row_id), '00000000-0000-0000-0000-000000000000', 'shards', partition_id::text, state_id::text
  FROM gone WHERE $17 ON CONFLICT DO NOTHING),
changed AS (UPDATE queen.stream_shards t SET keys = g.keys, bytes = g.bytes, generation = g.generation,
    updated_at = coalesce(g.updated_at, statement_timestamp()),
    changes = g.changes + CASE WHEN t.generation = g.generation THEN t.changes ELSE 0 END
  FROM given g WHERE g.keys <> 0 AND t.ctid = g.place RETURNING g.nth)
INSERT INTO queen.stream_shards (partition_id, state_id, generation, wire_id, keys, bytes, updated_at)
SELECT partition_id, state_id, generation, wire_id, keys, bytes, coalesce(updated_at, statement_timestamp())
FROM given WHERE keys <> 0 AND nth NOT IN (SELECT nth FROM changed)
