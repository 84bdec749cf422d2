-- Lists a page of a partition's segments, newest first. A segment that starts with `plain_prefix` is omitted unless it
-- contains one of the two byte strings. The last segment of the page is always listed, so that the search can continue.
--
--   $1 partition_id bigint    $2 first_offset bigint    $3 last_offset bigint    $4 plain_prefix bytea    $5, $6 bytea
--   $7 hashes bytea[]
SELECT base_offset, created_at, payload_bytes, head, coalesce((
    SELECT (SELECT bool_or(position(hash IN t.hashes) > 0) FROM unnest($7::bytea[]) AS hash) FROM queen.log_txns t
    WHERE t.partition_id = $1 AND t.base_offset = s.base_offset AND octet_length(t.hashes) = 16 * s.message_count), true) AS may_have_id
FROM (
  SELECT *, lead(base_offset) OVER (ORDER BY base_offset DESC) IS NULL AS is_last FROM (
    SELECT base_offset, created_at, payload_bytes, message_count, substring(frames FOR 20) AS head, CASE WHEN payload_bytes > 4096 THEN true
      ELSE substring(frames FOR length($4::bytea)) <> $4 OR position($5 IN frames) > 0 OR position($6 IN frames) > 0 END AS may_match
    FROM queen.log_segments WHERE partition_id = $1 AND base_offset BETWEEN $2 AND $3 ORDER BY base_offset DESC LIMIT 5000) s) s
WHERE may_match OR is_last ORDER BY base_offset DESC
