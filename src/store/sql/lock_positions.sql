-- Locks and reads cursors in one statement, for acks that need no message hashes. It skips cursors that are missing or
-- locked. The lock returns the latest version of a cursor's own columns, but not of the partition's or the queue's.
--
--   $1 partition_ids bigint[]     $2 group_names text[]
SELECT c.attempt_start AS delivered_from,
  CASE WHEN c.batch_end > c.committed + 1 AND NOT g.conflation
    THEN queen.hidden_offsets(p.id, g.id, c.committed + 1, c.batch_end, c.filtered IS NOT NULL) END AS hidden,
  c.group_id, p.queue_id, c.committed, c.batch_end, c.worker_id,
  coalesce(c.lease_expires_at > clock_timestamp(), false) AS live, c.batch_retry_count, p.log_start, p.txns_start,
  p.last_offset, p.name <> 'Default' AS is_named, q.retry_limit, q.declared_retry_limit,
  q.retry_delay, q.retry_backoff, q.retry_delay_max,
  greatest(c.committed, coalesce(c.batch_end, c.attempt_end)) AS delivered_to,
  q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters, g.conflation,
       NOT q.ordered OR c.handed_out IS NOT NULL AS is_unordered, low.lo, span.hi, pages.bases, pages.hashes
FROM unnest($1::bigint[], $2::text[]) WITH ORDINALITY AS u (partition_id, name, ord),
  LATERAL (SELECT * FROM queen.log_partitions
    WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1) p,
  LATERAL (SELECT * FROM queen.queues WHERE id = p.queue_id OFFSET 0) q,
  LATERAL (SELECT id, conflation FROM queen.consumer_groups
    WHERE queue_id = p.queue_id AND name = u.name AND (NOT fenced OR queen.check_queue(queue_id)) OFFSET 0) g,
  LATERAL (SELECT * FROM queen.log_consumers
    WHERE partition_id = u.partition_id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1
    FOR NO KEY UPDATE SKIP LOCKED) c,
  LATERAL (SELECT c.committed + 1 AS lo) low, LATERAL (SELECT c.committed AS hi) span,
  (SELECT NULL::bigint[] AS bases, NULL::bytea[] AS hashes) pages
ORDER BY u.ord
