-- Deletes empty partitions and the rows that refer to them, but keeps the names of those with traces.
--
--   $1 partition_ids bigint[]   $2 wire_ids uuid[]   $3 deleted_queue_name text
WITH names AS (
  INSERT INTO queen.former_partitions (wire_id, tenant, queue, partition)
  SELECT u.wire_id, t.tenant, p.queue, p.name FROM unnest($1::bigint[], $2::uuid[]) AS u (id, wire_id),
    LATERAL (SELECT tenant FROM queen.traces WHERE partition = u.wire_id LIMIT 1) t,
    LATERAL (SELECT name, coalesce($3::text, (SELECT q.name FROM queen.queues q WHERE q.id = queue_id)) AS queue
      FROM queen.log_partitions WHERE id = u.id LIMIT 1) p
  WHERE p.queue IS NOT NULL ON CONFLICT DO NOTHING),
cursors AS (DELETE FROM queen.log_consumers WHERE partition_id = ANY($1)),
deliveries AS (DELETE FROM queen.deliveries WHERE partition_id = ANY($1)),
checks AS (DELETE FROM queen.empty_partitions WHERE partition_id = ANY($1))
DELETE FROM queen.log_partitions WHERE id = ANY($1)
