-- Inserts imported segments and deduplication hashes, and advances `last_offset`. A partition's first segment and first hashes also add it
-- to `queen.log_age_lists`, where retention finds partitions with old data.
-- For each segment: $1 partition id, $2 queue id, $3 offset, $4 commit time, $5 hashes, $6 dated, $7 uncompressed size, $8 frames or NULL,
-- $9 and $10 the `log_start` and `txns_start` of its partition
-- $11 the most partitions in a list
WITH n AS MATERIALIZED (
  SELECT * FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::timestamptz[], $5::bytea[], $6::bool[], $7::int[], $8::bytea[],
    $9::bigint[], $10::bigint[]) AS n (id, queue_id, base, at, hashes, dated, bytes, frames, log_start, txns_start)),
segments AS (INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
  SELECT id, base, at, octet_length(hashes) / 16, bytes, frames FROM n WHERE frames IS NOT NULL),
txns AS (INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
  SELECT id, base, at, hashes, dated FROM n WHERE base >= txns_start),
listed AS (INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT kind, queue_id, min(at), array_agg(id ORDER BY id) FROM (
    SELECT kind, queue_id, at, id, (row_number() OVER (PARTITION BY kind, queue_id ORDER BY at) - 1) / $11 AS list
    FROM n, LATERAL (VALUES (0, log_start), (1, txns_start)) AS k (kind, start) WHERE base = start) firsts
  GROUP BY kind, queue_id, list)
UPDATE queen.log_partitions p SET last_offset = e.last_offset
FROM (SELECT id, max(base + octet_length(hashes) / 16 - 1) AS last_offset FROM n GROUP BY id) e WHERE p.id = ANY (ARRAY[e.id])
