-- Selects the partitions that are empty, and have been unused for some time.
--
--   $1 partition_ids bigint[]   $2 unused_seconds float8
SELECT p.id, p.queue_id FROM queen.log_partitions p
CROSS JOIN (SELECT clock_timestamp() - make_interval(secs => $2) AS at) cutoff
WHERE p.id = ANY($1) AND p.last_offset < p.log_start
  AND greatest(p.created_at, p.last_write_at) < cutoff.at
  AND (SELECT q.fenced FROM queen.queues q WHERE q.id = p.queue_id) IS NOT TRUE
  AND (SELECT 1 FROM queen.log_segments s WHERE s.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.log_txns t WHERE t.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.spool_hashes h WHERE h.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.dead_letters d WHERE d.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.deliveries d WHERE d.partition_id = p.id
    AND coalesce(d.due_at >= cutoff.at, false) LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.message_events e WHERE e.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.send_keys k WHERE k.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.stream_shards t WHERE t.partition_id = p.id LIMIT 1) IS NULL
  AND (SELECT 1 FROM queen.log_consumers c JOIN queen.consumer_groups g ON g.id = ANY (ARRAY[c.group_id])
    WHERE c.partition_id = p.id AND (g.created_at >= cutoff.at OR c.lease_acquired_at >= cutoff.at OR c.lease_expires_at >= cutoff.at
      OR c.rate_at >= cutoff.at OR (SELECT until FROM queen.cursor_wait(c, false, statement_timestamp())) >= cutoff.at) LIMIT 1) IS NULL
ORDER BY p.id
