-- Deletes a batch of the oldest segments and deduplication hashes of locked partitions, and advances `log_start` and `txns_start`.
-- $1 partition ids, $2 the most rows and $3 the most bytes for each
WITH p AS MATERIALIZED (
  SELECT id, log_start, txns_start FROM queen.log_partitions WHERE id = ANY($1)),
segments AS MATERIALIZED (
  SELECT p.id, s.base_offset, s.after FROM p CROSS JOIN LATERAL (
    SELECT s.base_offset, s.base_offset + s.message_count AS after,
      sum(s.payload_bytes::bigint) OVER (ORDER BY s.base_offset) - s.payload_bytes AS bytes_before
    FROM (SELECT base_offset, message_count, payload_bytes FROM queen.log_segments
      WHERE partition_id = p.id AND base_offset >= p.log_start ORDER BY base_offset LIMIT $2) s) s
  WHERE s.bytes_before <= $3),
hashes AS MATERIALIZED (
  SELECT p.id, t.base_offset, t.base_offset + octet_length(t.hashes) / 16 AS after FROM p CROSS JOIN LATERAL (
    SELECT base_offset, hashes FROM queen.log_txns
    WHERE partition_id = p.id AND base_offset >= p.txns_start ORDER BY base_offset LIMIT $2) t),
no_segments AS (DELETE FROM queen.log_segments s USING segments d
  WHERE s.partition_id = ANY (ARRAY[d.id]) AND s.base_offset = d.base_offset),
no_hashes AS (DELETE FROM queen.log_txns t USING hashes d
  WHERE t.partition_id = ANY (ARRAY[d.id]) AND t.base_offset = d.base_offset)
UPDATE queen.log_partitions l SET log_start = greatest(l.log_start, s.log_start),
  txns_start = greatest(l.txns_start, s.txns_start)
FROM (SELECT id, max(log_start) AS log_start, max(txns_start) AS txns_start FROM (
    SELECT id, after AS log_start, NULL AS txns_start FROM segments UNION ALL SELECT id, NULL, after FROM hashes) d
  GROUP BY id) s WHERE l.id = ANY (ARRAY[s.id])
