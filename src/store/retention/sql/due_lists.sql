-- Selects the age lists that are due, oldest first, until they name a share of partitions for each queue.
--
--   $1 kind smallint   $2 queue_ids int[]   $3 share bigint   $4 lists_max bigint   $5 overdue_seconds float8
SELECT l.queue_id, l.oldest_at, l.id, l.partitions, l.partition_ids FROM unnest($2::int[]) AS u (queue_id)
JOIN queen.queues q ON q.id = ANY (ARRAY[u.queue_id])
CROSS JOIN LATERAL (SELECT l.*, sum(l.partitions) OVER (ORDER BY l.oldest_at, l.id) - l.partitions AS before
  FROM (SELECT l.queue_id, l.oldest_at, l.id, l.partition_ids, cardinality(l.partition_ids) AS partitions
    FROM queen.log_age_lists l WHERE l.kind = $1 AND l.queue_id = q.id
      AND l.oldest_at < statement_timestamp() - make_interval(secs => $5 + queen.list_period(q, $1))
    ORDER BY l.oldest_at, l.id LIMIT $3) l) l
WHERE l.before < $3 ORDER BY l.oldest_at, l.id LIMIT $4
