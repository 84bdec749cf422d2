-- Removes the partitions that a step has visited from its age lists. A list that is locked, or was moved meanwhile, stays whole.
--
--   $1 kind smallint
--   Per list:  $2 queue_ids int[]   $3 oldest_at timestamptz[]   $4 ids bigint[]
--   $5 unvisited_partition_ids bigint[]
WITH taken AS MATERIALIZED (
  SELECT l.address, l.size, ARRAY (SELECT m.id FROM unnest(l.partition_ids) AS m (id)
    WHERE cardinality($5::bigint[]) > 0 AND (m.id IN (SELECT unnest($5))) IS TRUE) AS rest
  FROM unnest($2::int[], $3::timestamptz[], $4::bigint[]) AS u (queue_id, oldest_at, id),
    LATERAL (SELECT ctid AS address, partition_ids, cardinality(partition_ids) AS size FROM queen.log_age_lists l
      WHERE kind = $1 AND queue_id = u.queue_id AND oldest_at = u.oldest_at AND id = u.id FOR UPDATE OF l SKIP LOCKED) l),
finished AS (DELETE FROM queen.log_age_lists WHERE ctid = ANY (ARRAY (SELECT address FROM taken WHERE rest = '{}')))
UPDATE queen.log_age_lists l SET partition_ids = t.rest FROM taken t WHERE l.ctid = t.address AND cardinality(t.rest) BETWEEN 1 AND t.size - 1
