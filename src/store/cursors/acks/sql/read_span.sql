-- The read of the slow path of acks: cursors, their retry options, and the first page of the hashes of the
-- messages that can be acknowledged. Takes no lock. Returns no row if the group has no cursor in the partition.
-- Transactions read the same columns with `store/sql/read_cursors.sql`.
--
--   $1 partition_ids bigint[]     $2 group_names text[]
--   $3 lease_ids uuid[] (hashes are returned only if the id is NULL or names the live lease)
SELECT u.ord, c.group_id, p.queue_id, c.committed, c.batch_end, c.worker_id,
  coalesce(c.lease_expires_at > now.at, false) AS live, c.batch_retry_count, p.log_start, p.txns_start, p.last_offset,
  p.name <> 'Default' AS is_named, q.retry_limit, q.declared_retry_limit,
  q.retry_delay, q.retry_backoff, q.retry_delay_max,
  greatest(c.committed, coalesce(c.batch_end, c.attempt_end)) AS delivered_to,
  q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters, g.conflation,
       NOT q.ordered OR c.handed_out IS NOT NULL AS is_unordered,
  low.lo, span.hi, pages.bases, pages.hashes
FROM (SELECT clock_timestamp() AS at) now
CROSS JOIN unnest($1::bigint[], $2::text[], $3::uuid[]) WITH ORDINALITY AS u (partition_id, name, lease_id, ord)
CROSS JOIN LATERAL (SELECT * FROM queen.log_partitions
  WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1) p
CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = p.queue_id OFFSET 0) q
CROSS JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = p.queue_id AND name = u.name OFFSET 0) g
CROSS JOIN LATERAL (
  SELECT * FROM queen.log_consumers
  WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c
-- The first offset that can be acknowledged: the first one after the cursor whose message or hash is still stored. With
-- conflation, only the lease's last message was delivered, so only that one can be acknowledged.
CROSS JOIN LATERAL (
  SELECT greatest(c.committed + 1, least(p.txns_start, p.log_start),
    CASE WHEN g.conflation AND c.lease_expires_at > now.at THEN c.batch_end END) AS lo) low
-- The last offset whose hash is read: the end of the leased batch, or a fixed page size. An expired lease still sets
-- this limit, so that a repeated transaction id resolves to the same message as it did before the expiry.
CROSS JOIN LATERAL (
  SELECT CASE WHEN c.batch_end >= low.lo OR c.lease_expires_at > now.at
    THEN least(c.batch_end, low.lo + 16383) ELSE low.lo + 1023 END AS hi) span
LEFT JOIN LATERAL (
  SELECT array_agg(t.base_offset) AS bases, array_agg(t.hashes) AS hashes FROM queen.log_txns t
  WHERE t.partition_id = p.id AND t.base_offset <= span.hi AND t.base_offset >= coalesce(
    (SELECT max(f.base_offset) FROM queen.log_txns f WHERE f.partition_id = p.id AND f.base_offset <= low.lo), low.lo)
) pages ON u.lease_id IS NULL OR (c.worker_id = u.lease_id AND c.lease_expires_at > now.at)
