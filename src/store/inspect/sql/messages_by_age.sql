-- Counts retained messages by commit time. It reads the newest segments of each partition, up to the three limits.
--
--   $1 queue text   $2 namespace text   $3 task text   $4 from timestamptz   $5 to timestamptz   $6 unit text
--   $7 partitions_max bigint   $8 segments_per_partition_max bigint   $9 segments_max bigint   $10 tenant uuid
SELECT date_trunc($6, s.created_at, 'UTC') AS bucket, sum(s.message_count)::bigint FROM (
  SELECT s.created_at, s.message_count FROM (
    SELECT p.id, p.log_start FROM queen.queues q JOIN queen.log_partitions p ON p.queue_id = ANY (ARRAY[q.id])
    WHERE q.tenant = $10 AND queen.matches_name(q.name, $1) AND ($2::text IS NULL OR q.namespace = $2) AND ($3::text IS NULL OR q.task = $3)
      AND p.last_offset >= p.log_start AND p.last_write_at >= $4 AND queen.partition_created_at(p) < $5 LIMIT $7) p
  CROSS JOIN LATERAL (
    SELECT s.created_at, s.message_count FROM queen.log_segments s
    WHERE s.partition_id = p.id AND s.base_offset >= p.log_start ORDER BY s.base_offset DESC LIMIT $8) s
  WHERE s.created_at >= $4 AND s.created_at < $5 LIMIT $9) s
GROUP BY 1 ORDER BY 1
