-- Reads the dated rows of hashes that lie in a range of offsets, and were committed in a range of times.
--
--   $1 partition_ids bigint[]     $2 from_offsets bigint[]     $3 last_offsets bigint[]
--   $4 since timestamptz[]        $5 until timestamptz[] (exclusive)
SELECT t.partition_id, t.base_offset, t.hashes, t.dated, extract(epoch FROM clock_timestamp() - t.created_at)::float8 AS age
FROM (
  SELECT u.partition_id,
    (SELECT * FROM queen.first_since(u.partition_id, u.from_offset, u.last_offset, u.since)) AS from_offset,
    (SELECT * FROM queen.first_since(u.partition_id, u.from_offset, u.last_offset, u.until)) AS end_offset
  FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::timestamptz[], $5::timestamptz[])
    AS u (partition_id, from_offset, last_offset, since, until)
  OFFSET 0) u
CROSS JOIN LATERAL (
  SELECT * FROM queen.log_txns t
  WHERE t.partition_id = u.partition_id AND t.base_offset >= u.from_offset AND t.base_offset < u.end_offset AND t.dated OFFSET 0) t
