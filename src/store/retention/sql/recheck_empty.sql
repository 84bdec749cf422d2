-- Schedules the next removal check of partitions that could not be removed, or forgets those that have segments again.
--
--   $1 partition_ids bigint[]   $2 interval_min_seconds float8   $3 unused_seconds float8
WITH stays AS MATERIALIZED (
  SELECT u.id, p.id IS NULL OR p.last_offset >= p.log_start AS forget,
    greatest(statement_timestamp() + make_interval(secs => $2),
      statement_timestamp() + least(statement_timestamp() - p.last_write_at - make_interval(secs => $3), interval '1 day'),
      greatest(p.created_at, p.last_write_at) + make_interval(secs => greatest($3, queen.list_period(q, 1)))) AS look_at
  FROM unnest($1::bigint[]) AS u (id) LEFT JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.id])
  LEFT JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id])),
forgotten AS (DELETE FROM queen.empty_partitions e USING stays s
  WHERE e.partition_id = ANY (ARRAY[s.id]) AND s.forget)
UPDATE queen.empty_partitions e SET look_at = s.look_at FROM stays s
WHERE e.partition_id = ANY (ARRAY[s.id]) AND NOT s.forget
