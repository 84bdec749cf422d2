-- Scans the timers of one queue or of all. It returns the matches, and the last row that it may read.
-- $1 tenant, $2 queue, $3 partition, $4 the most rows to read, $5 the most rows to return, $6 transaction id, $7 payload bytes, $8 to start
-- at this queue and $9 key
SELECT nth = $4::bigint AS is_last, queue AS at_queue, key AS at_key, partition AS partition_name, txn AS transaction_id, is_encrypted, is_zstd,
  created_at, substring(payload FOR $7::int) AS payload, left(last_error, 1000) AS error, deliver_at, repeat IS NOT NULL AS repeats
FROM (SELECT *, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS nth FROM (
  SELECT * FROM queen.pending_timers($1, $2, $9, rows_max => $4) WHERE $8::text <= $2 COLLATE "C"
  UNION ALL SELECT * FROM queen.pending_timers($1, $8, $9, rows_max => $4, spans_queues => true) WHERE $2 IS NULL) r) r
WHERE nth = $4 OR partition = coalesce($3::text, partition) AND txn = coalesce($6::text, txn) LIMIT $5::bigint
