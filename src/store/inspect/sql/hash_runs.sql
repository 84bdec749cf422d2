-- Returns the newest rows of `queen.log_txns` that lie in given offset ranges and were committed in a time range. A binary search skips the
-- later rows. This works because commit times never decrease within a partition (invariant I7).
--
-- $1 partition ids, $2 first offsets, $3 last offsets, $4 from, $5 before, $6 messages wanted, $7 letters_max, $8 only those with dead letters
SELECT t.partition_id, t.base_offset, t.created_at, octet_length(t.hashes) / 16 AS count
FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS u (id, first_offset, last_offset) CROSS JOIN queen.partition_by_id(u.id) p
CROSS JOIN LATERAL (SELECT CASE WHEN p.last_write_at < $5 THEN p.last_offset + 1
  ELSE (SELECT * FROM queen.first_since(u.id, 0, p.last_offset, $5)) END AS until OFFSET 0) w
CROSS JOIN LATERAL (
  (SELECT * FROM queen.log_txns t WHERE NOT $8 AND t.partition_id = u.id AND t.base_offset < w.until AND t.base_offset <= u.last_offset
     AND t.base_offset >= coalesce((SELECT f.base_offset FROM queen.log_txns f
       WHERE f.partition_id = u.id AND f.base_offset <= u.first_offset ORDER BY f.base_offset DESC LIMIT 1), 0)
   ORDER BY t.base_offset DESC
   LIMIT CASE WHEN $8 THEN 0 ELSE $6 + (SELECT count(*) FROM (SELECT FROM queen.dead_letters d WHERE d.partition_id = u.id LIMIT $7) d)
     + (SELECT count(*) FROM (SELECT FROM queen.group_replays r WHERE r.partition_id = u.id AND r.log_offset >= p.txns_start
         AND r.group_name = '' LIMIT 20000) r) END)
  UNION ALL
  SELECT t.* FROM (
    SELECT DISTINCT d.log_offset FROM queen.dead_letters d
    WHERE $8 AND d.partition_id = u.id AND d.log_offset BETWEEN u.first_offset AND u.last_offset AND d.log_offset < w.until
    ORDER BY d.log_offset DESC LIMIT least($6, $7)) d,
    LATERAL (SELECT * FROM queen.log_txns t WHERE t.partition_id = u.id AND t.base_offset <= d.log_offset ORDER BY t.base_offset DESC LIMIT 1) t) t
WHERE t.created_at >= $4
