-- Creates the partitions that a push is about to fill, and registers their segments (kind 0) and hashes (kind 1) for
-- retention. The rows get their final values, so no update follows. Returns a row for each new partition.
--
--   $1 ids bigint[]               $2 queue_ids int[]           $3 names text[]
--   $4 last_offsets bigint[]      $5 list_max bigint (the most partitions per row of `log_age_lists`)
--   $6 lead_ms int[] (the time between the commit times of a partition's first and last segment)
--   $7 initial_offsets bigint[]
WITH wanted AS MATERIALIZED (
  SELECT * FROM unnest($1::bigint[], $2::int[], $3::text[], $4::bigint[], $6::int[], $7::bigint[])
    AS n (id, queue_id, name, last_offset, lead_ms, base)),
-- Locks the partitions' keys and inserts those that do not exist yet. This is a copy of `insert_partitions!`.
made AS (
  INSERT INTO queen.log_partitions (id, queue_id, name, last_offset, log_start, txns_start, initial_offset, last_write_at,
    created_at) OVERRIDING SYSTEM VALUE
  SELECT DISTINCT ON (queue_id, name COLLATE "C") id, queue_id, name, last_offset, base, base, nullif(base, 0),
    statement_timestamp() + lead_ms * interval '1 millisecond', CASE WHEN lead_ms > 0 THEN statement_timestamp() END
  FROM wanted
  WHERE (queue_id, name) NOT IN (
    SELECT k.* FROM (
      SELECT array_agg(queue_id) AS queues, array_agg(name) AS names, array_agg(id) AS ids, min(id), max(id) FROM wanted
    ) a, queen.lock_partition_keys(a.queues, a.names, a.ids, a.min, a.max) k)
  ORDER BY queue_id, name COLLATE "C" ON CONFLICT DO NOTHING
  RETURNING id, queue_id, statement_timestamp() AS first_write_at),
listed AS (
  INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT k.kind, m.queue_id, min(m.first_write_at), array_agg(m.id)
  FROM made m CROSS JOIN (VALUES (0), (1)) AS k (kind)
  -- The ids are consecutive, so dividing by $5 puts up to $5 partitions into each row.
  GROUP BY k.kind, m.queue_id, m.id / $5)
SELECT id, first_write_at FROM made
