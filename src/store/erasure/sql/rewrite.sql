-- Replaces the messages of a segment, also where `queen.ack` has copied it. A tenant move that has already copied the
-- partition copies it again if its creation time differs.
--
--   $1 partition_id bigint    $2 base_offset bigint    $3 frames bytea    $4 payload_bytes int
WITH copies AS (
  UPDATE queen.staged_letters SET frames = $3, payload_bytes = $4
  WHERE id = ANY (ARRAY (SELECT id FROM queen.staged_letters WHERE partition_id = $1 AND base_offset = $2 ORDER BY id))),
changed AS (UPDATE queen.log_partitions SET created_at = coalesce(created_at, last_write_at) - interval '1 microsecond' WHERE id = $1)
UPDATE queen.log_segments SET frames = $3, payload_bytes = $4 WHERE partition_id = $1 AND base_offset = $2
