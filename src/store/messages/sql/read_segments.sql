-- Reads the segments that cover ranges of offsets. It sums up the sizes of each request's segments first, so it never
-- fetches TOAST data beyond the byte limit.
--
--   $1 partition_ids bigint[]     $2 first_offsets bigint[]    $3 last_offsets bigint[]
--   $4 readings bigint[] (the number of the range's request)   $5 bytes_max bigint[] (of that request)
SELECT u.ord, s.partition_id, s.base_offset, s.message_count, s.created_at, s.payload_bytes,
  CASE WHEN sum(s.payload_bytes) OVER (PARTITION BY u.reading ORDER BY u.ord, s.base_offset) <= u.bytes_max
    THEN s.frames END AS frames
FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[]) WITH ORDINALITY
  AS u (partition_id, first_offset, last_offset, reading, bytes_max, ord)
CROSS JOIN LATERAL (
  SELECT * FROM queen.log_segments s
  WHERE s.partition_id = u.partition_id AND s.base_offset <= u.last_offset
    AND s.base_offset >= coalesce((
      SELECT h.base_offset FROM queen.log_segments h
      WHERE h.partition_id = u.partition_id AND h.base_offset <= u.first_offset
      ORDER BY h.base_offset DESC LIMIT 1), u.first_offset)) s
WHERE s.base_offset + s.message_count > u.first_offset
ORDER BY u.reading, u.ord, s.base_offset
