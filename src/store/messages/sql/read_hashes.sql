-- Reads the recent hashes in ranges of offsets. Returns at least one row for each range, in no particular order.
--
--   $1 partition_ids bigint[]     $2 from_offsets bigint[]     $3 last_offsets bigint[]
--   $4 since timestamptz[] (the earliest commit time)          $5 dated_since timestamptz[] (the same for dated rows)
--   $6 only bytea (if set, only the hashes of rows that contain these bytes are returned)
SELECT u.nth, u.start_offset, u.end_offset, u.earlier_at, u.partition_id, t.*
FROM (
  SELECT u.*,
    (SELECT t.created_at FROM queen.log_txns t WHERE t.partition_id = u.partition_id AND t.base_offset < u.start_offset
      ORDER BY t.base_offset DESC LIMIT 1) AS earlier_at,
    greatest(u.last_offset + 1, (SELECT t.base_offset + octet_length(t.hashes) / 16 FROM queen.log_txns t
      WHERE t.partition_id = u.partition_id AND t.base_offset <= u.last_offset ORDER BY t.base_offset DESC LIMIT 1)) AS end_offset
  FROM (
    SELECT u.*,
      CASE WHEN u.last_offset - u.from_offset < 100 THEN coalesce((
        SELECT t.base_offset FROM queen.log_txns t WHERE t.partition_id = u.partition_id AND t.created_at >= u.since
          AND t.base_offset BETWEEN u.from_offset AND u.last_offset ORDER BY t.base_offset LIMIT 1), u.last_offset + 1)
      ELSE (SELECT * FROM queen.first_since(u.partition_id, u.from_offset, u.last_offset, u.since)) END AS start_offset
    FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::timestamptz[], $5::timestamptz[]) WITH ORDINALITY
      AS u (partition_id, from_offset, last_offset, since, dated_since, nth)
    OFFSET 0) u
  OFFSET 0) u
LEFT JOIN LATERAL (
  SELECT t.base_offset, t.hashes, t.dated, date_part('epoch', clock_timestamp() - t.created_at) AS age FROM queen.log_txns t
  WHERE t.partition_id = u.partition_id AND t.base_offset BETWEEN u.start_offset AND u.last_offset
    AND (NOT t.dated OR t.created_at >= u.dated_since) AND ($6::bytea IS NULL OR position($6 IN t.hashes) > 0) OFFSET 0) t ON true
