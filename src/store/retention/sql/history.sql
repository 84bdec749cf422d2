-- Sums what retention has deleted, by time bucket or by a key. Earlier releases recorded other events too, under kinds that begin with `__`.
--
--   $1 from timestamptz   $2 to timestamptz   $3 queue text (NULL for all)   $4 bucket_minutes int   $5 tenant uuid
--   $6 key text (`queue`, `namespace` or `task`, or NULL for buckets, which include deleted queues)
SELECT CASE WHEN $6::text IS NULL THEN to_timestamp(floor(extract(epoch FROM h.at) / ($4::int * 60)) * ($4 * 60)) END AS bucket,
  CASE $6 WHEN 'queue' THEN q.name WHEN 'namespace' THEN q.namespace WHEN 'task' THEN q.task END AS key, count(DISTINCT q.id) AS queues,
  coalesce(sum(h.messages) FILTER (WHERE h.kind = 'completed_retention'), 0)::bigint AS completed,
  coalesce(sum(h.messages) FILTER (WHERE h.kind = 'retention'), 0)::bigint AS aged,
  coalesce(sum(h.messages) FILTER (WHERE h.kind = 'max_wait_time_eviction'), 0)::bigint AS evicted, sum(h.partitions)::bigint AS events
FROM queen.retention_history h LEFT JOIN queen.queues q ON q.id = ANY (ARRAY[h.queue_id])
WHERE h.at >= $1 AND h.at < $2 AND h.tenant = $5 AND left(h.kind, 2) <> '__' AND ($3::text IS NULL OR q.name = $3)
  AND ($6 IS NULL OR q.id IS NOT NULL)
GROUP BY bucket, key ORDER BY bucket, sum(h.messages) DESC, key
