-- Upserts imported partitions and returns the offsets still to copy. A partition that was copied earlier is emptied (`is_stale`) if the
-- source cell has since recreated it or lost commits.
-- This follows the CTE `placed`, which holds the records (`Kind::placed`).
compared AS MATERIALIZED (SELECT r.*, r.partition AS name, p.ctid AS place, p.log_start, p.txns_start, s.is_stale,
  coalesce(p.id, nextval('queen.log_partitions_id_seq')) AS id,
  greatest(least(r."firstOffset", r."firstHashOffset") - 1, CASE WHEN NOT s.is_stale THEN p.last_offset END) AS stored
FROM placed r LEFT JOIN LATERAL (
    SELECT ctid, * FROM queen.log_partitions WHERE queue_id = r.queue_id AND name = r.partition LIMIT 1) p ON true,
  LATERAL (SELECT coalesce(p.created_at, p.last_write_at) <> r."createdAt" OR p.log_start > r."firstOffset"
    OR p.txns_start > r."firstHashOffset" OR p.last_offset > r."lastOffset"
    OR p.last_offset = r."lastOffset" AND p.last_write_at <> r."lastWriteAt" AS is_stale) s),
no_segments AS (DELETE FROM queen.log_segments WHERE ctid = ANY (ARRAY(SELECT s.ctid FROM compared r, LATERAL (
  SELECT ctid FROM queen.log_segments WHERE partition_id = r.id
    AND base_offset < CASE WHEN r.is_stale THEN 9223372036854775807 ELSE r."firstOffset" END OFFSET 0) s
  WHERE r.is_stale OR r.log_start < r."firstOffset"))),
no_hashes AS (DELETE FROM queen.log_txns WHERE ctid = ANY (ARRAY(SELECT s.ctid FROM compared r, LATERAL (
  SELECT ctid FROM queen.log_txns WHERE partition_id = r.id
    AND base_offset < CASE WHEN r.is_stale THEN 9223372036854775807 ELSE r."firstHashOffset" END OFFSET 0) s
  WHERE r.is_stale OR r.txns_start < r."firstHashOffset"))),
changed AS (UPDATE queen.log_partitions p SET last_offset = r.stored, log_start = r."firstOffset",
  txns_start = r."firstHashOffset", last_write_at = r."lastWriteAt", created_at = r."createdAt",
  initial_offset = r."initialOffset" FROM compared r WHERE p.ctid = r.place),
fresh AS MATERIALIZED (SELECT * FROM compared WHERE place IS NULL),
inserted AS (INSERT INTO queen.log_partitions (id, queue_id, name, last_offset, log_start, txns_start, initial_offset, last_write_at, created_at)
  OVERRIDING SYSTEM VALUE SELECT DISTINCT ON (queue_id, name COLLATE "C") id, queue_id, name, stored, "firstOffset", "firstHashOffset",
    "initialOffset", "lastWriteAt", nullif("createdAt", "lastWriteAt")
  FROM fresh WHERE (queue_id, name) NOT IN (SELECT k.* FROM (
      SELECT array_agg(queue_id) AS queues, array_agg(name) AS names, array_agg(id) AS ids, min(id), max(id) FROM fresh) a,
    queen.lock_partition_keys(a.queues, a.names, a.ids, a.min, a.max) k) ORDER BY queue_id, name COLLATE "C"),
empty AS (INSERT INTO queen.empty_partitions (partition_id, look_at)
  SELECT id, clock_timestamp() + interval '1 day' FROM compared WHERE "firstOffset" > "lastOffset" ON CONFLICT DO NOTHING)
SELECT queue, partition, (extract(epoch FROM "createdAt") * 1000000)::bigint AS created, stored + 1 AS first,
  "lastOffset" AS last, CASE WHEN NOT is_stale THEN (SELECT * FROM queen.commit_micros(r.id, r.stored)) END AS previous FROM compared r
