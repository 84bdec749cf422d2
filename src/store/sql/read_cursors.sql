-- Reads the cursors that `lock_cursors.sql` has locked, with one row for each name. The joins after `c` are those of
-- `cursors/acks/sql/read_span.sql`, which explains them. All leases are judged at `statement_timestamp()`, after the locks.
--
--   $1 partition_ids bigint[]     $2 group_names text[]
SELECT u.ord, q.id IS NOT NULL AS has_partition, c.partition_id IS NOT NULL AS has_consumer, c.attempt_start AS delivered_from,
  CASE WHEN c.batch_end > c.committed + 1 AND NOT g.conflation
    THEN queen.hidden_offsets(p.id, g.id, c.committed + 1, c.batch_end, c.filtered IS NOT NULL) END AS hidden,
  c.group_id, p.queue_id, c.committed, c.batch_end, c.worker_id,
  coalesce(c.lease_expires_at > statement_timestamp(), false) AS live, c.batch_retry_count, p.log_start, p.txns_start,
  p.last_offset, p.name <> 'Default' AS is_named, q.retry_limit, q.declared_retry_limit,
  q.retry_delay, q.retry_backoff, q.retry_delay_max,
  greatest(c.committed, coalesce(c.batch_end, c.attempt_end)) AS delivered_to,
  q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters, g.conflation,
       NOT q.ordered OR c.handed_out IS NOT NULL AS is_unordered, low.lo, span.hi, pages.bases, pages.hashes
FROM unnest($1::bigint[], $2::text[]) WITH ORDINALITY AS u (partition_id, name, ord)
LEFT JOIN LATERAL (SELECT * FROM queen.log_partitions
  WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1) p ON true
LEFT JOIN queen.queues q ON q.id = ANY (ARRAY[p.queue_id])
LEFT JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = p.queue_id AND name = u.name OFFSET 0) g ON true
LEFT JOIN LATERAL (SELECT * FROM queen.log_consumers
  WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true
CROSS JOIN LATERAL (SELECT greatest(c.committed + 1, least(p.txns_start, p.log_start),
  CASE WHEN g.conflation AND c.lease_expires_at > statement_timestamp() THEN c.batch_end END) AS lo) low
CROSS JOIN LATERAL (SELECT CASE WHEN c.batch_end >= low.lo OR c.lease_expires_at > statement_timestamp()
  THEN least(c.batch_end, low.lo + 16383) ELSE low.lo + 1023 END AS hi) span
LEFT JOIN LATERAL (
  SELECT array_agg(t.base_offset) AS bases, array_agg(t.hashes) AS hashes FROM queen.log_txns t
  WHERE t.partition_id = p.id AND t.base_offset <= span.hi AND t.base_offset >= coalesce(
    (SELECT max(f.base_offset) FROM queen.log_txns f WHERE f.partition_id = p.id AND f.base_offset <= low.lo), low.lo)
) pages ON c.partition_id IS NOT NULL
ORDER BY u.ord
