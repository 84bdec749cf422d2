-- Reads one page of age lists. `live` holds the listed partitions that still have data. The others can be dropped from the list, because
-- their next push lists them again.
--
--   The key before the page:  $1 kind smallint   $2 queue_id int   $3 oldest_at timestamptz   $4 id bigint
--   $5 lists_max bigint   $6 partitions_max bigint
SELECT l.kind, l.queue_id, l.oldest_at, l.id, l.partition_ids, cardinality(l.partition_ids) AS partitions,
  ARRAY(SELECT p.id FROM unnest(l.partition_ids) AS i (id) JOIN queen.log_partitions p ON p.id = ANY (ARRAY[i.id])
    WHERE p.last_offset >= CASE l.kind WHEN 0 THEN p.log_start ELSE p.txns_start END) AS live,
  extract(epoch FROM l.oldest_at - statement_timestamp())::float8 + queen.list_period(q, l.kind) AS left
FROM (SELECT l.*, sum(cardinality(l.partition_ids)) OVER (ORDER BY l.kind, l.queue_id, l.oldest_at, l.id) - cardinality(l.partition_ids) AS before
  FROM (SELECT * FROM queen.log_age_lists WHERE (kind, queue_id, oldest_at, id) > ($1, $2, $3, $4)
    ORDER BY kind, queue_id, oldest_at, id LIMIT $5) l) l
LEFT JOIN queen.queues q ON q.id = ANY (ARRAY[l.queue_id]) WHERE l.before < $6
ORDER BY l.kind, l.queue_id, l.oldest_at, l.id
