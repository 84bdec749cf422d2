-- Reads one page of age lists. `live` holds the listed partitions that still have data. The others can be dropped from the list, because
-- their next push lists them again. The partitions of lists from $7 until $8 are neither checked nor counted.
--
--   The key before the page:  $1 kind smallint   $2 queue_id int   $3 oldest_at timestamptz   $4 id bigint
--   $5 lists_max bigint   $6 partitions_max bigint   $7 unchecked_from timestamptz   $8 unchecked_until timestamptz
SELECT l.kind, l.queue_id, l.oldest_at, l.id, l.partition_ids, cardinality(l.partition_ids) AS partitions,
  CASE WHEN l.checked = 0 THEN l.partition_ids ELSE
    ARRAY(SELECT p.id FROM unnest(l.partition_ids) AS i (id) JOIN queen.log_partitions p ON p.id = ANY (ARRAY[i.id])
      WHERE p.last_offset >= CASE l.kind WHEN 0 THEN p.log_start ELSE p.txns_start END) END AS live,
  extract(epoch FROM l.oldest_at - statement_timestamp())::float8 + queen.list_period(q, l.kind) AS left
FROM (SELECT l.*, sum(l.checked) OVER (ORDER BY l.kind, l.queue_id, l.oldest_at, l.id) - l.checked AS before
  FROM (SELECT *, CASE WHEN oldest_at >= $7 AND oldest_at < $8 THEN 0 ELSE cardinality(partition_ids) END AS checked
    FROM queen.log_age_lists WHERE (kind, queue_id, oldest_at, id) > ($1, $2, $3, $4)
    ORDER BY kind, queue_id, oldest_at, id LIMIT $5) l) l
LEFT JOIN queen.queues q ON q.id = ANY (ARRAY[l.queue_id]) WHERE l.before < $6
ORDER BY l.kind, l.queue_id, l.oldest_at, l.id
