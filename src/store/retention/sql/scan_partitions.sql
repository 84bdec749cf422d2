-- Reads a page of partitions, and schedules the removal checks of the empty ones. Returns whether each belongs in the age lists of both kinds.
--
--   $1 after_id bigint   $2 partitions_max bigint   $3 removal_age_seconds float8
WITH page AS MATERIALIZED (
  SELECT p.id, p.queue_id, p.log_start, p.txns_start, p.last_offset, p.last_write_at, p.kept_end
  FROM queen.log_partitions p WHERE p.id > $1 ORDER BY p.id LIMIT $2),
empty AS (INSERT INTO queen.empty_partitions (partition_id, look_at)
  SELECT p.id, p.last_write_at + interval '1 day' FROM page p WHERE p.last_offset < p.log_start
    AND NOT EXISTS (SELECT 1 FROM queen.empty_partitions e WHERE e.partition_id = ANY (ARRAY[p.id]))
  ORDER BY p.id ON CONFLICT DO NOTHING),
latest AS MATERIALIZED (
  SELECT p.id, greatest(statement_timestamp(), p.last_write_at + make_interval(secs => greatest($3, queen.list_period(q, 1)))) AS at
  FROM page p JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id]) WHERE p.last_offset < p.log_start),
sooner AS (UPDATE queen.empty_partitions e SET look_at = l.at FROM latest l
  WHERE e.partition_id = ANY (ARRAY[l.id]) AND e.look_at - interval '1 day' > l.at)
SELECT id, last_offset >= log_start AND (kept_end > last_offset AND (SELECT queen.keeps_last(q) FROM queen.queues q WHERE q.id = queue_id)) IS NOT TRUE,
  last_offset >= txns_start
FROM page ORDER BY id
