-- Scans the dead letters of one queue or of all. Those of a deleted queue remain until the background removal reaches them. It returns the
-- matches, and the last row that it may read.
-- $1 tenant, $2 queue, $3 partition, $4 the most rows to read, $5 the most rows to return, $6 transaction id, $7 payload bytes, $8 to start
-- at this time and $9 id, $10 group
SELECT nth = $4::bigint AS is_last, queue_name AS at_queue, id::text AS at_key, (extract(epoch FROM failed_at) * 1000000)::bigint AS at_number,
  id, partition_id, partition_name, log_offset, group_name, transaction_id, substring(payload FOR $7::int) AS payload, failed_at,
  coalesce(is_encrypted, true) AS is_encrypted, false AS is_zstd, message_created_at AS created_at, queen.reason_start(reason, 1000) AS error,
  queen.original_id(headers)
FROM (SELECT *, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS nth FROM (
  (SELECT * FROM queen.dead_letters WHERE queue_id = (SELECT id FROM queen.queues WHERE tenant = $1 AND name = $2::text)
    AND (failed_at, id) <= (coalesce($8::timestamptz, 'infinity'), $9::uuid) ORDER BY failed_at DESC, id DESC LIMIT $4)
  UNION ALL (SELECT * FROM queen.dead_letters WHERE $2 IS NULL AND tenant = $1
    AND (failed_at, id) <= (coalesce($8, 'infinity'), $9) ORDER BY failed_at DESC, id DESC LIMIT $4)) r) r
WHERE nth = $4 OR partition_name = coalesce($3::text, partition_name) AND group_name = coalesce($10::text, group_name)
  AND queen.is_letter_of($6::text, transaction_id, headers) AND (SELECT 1 FROM queen.queues q WHERE q.id = r.queue_id) IS NOT NULL LIMIT $5::bigint
