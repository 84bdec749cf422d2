-- Merges each group of age lists into as few as possible. It skips locked lists.
--
--   $1 kind smallint
--   Per list:  $2 queue_ids int[]   $3 oldest_at timestamptz[]   $4 ids bigint[]   $5 groups int[]
--   $6 stale_partition_ids bigint[]   $7 list_max bigint
WITH taken AS MATERIALIZED (
  SELECT u.nth, l.kind, l.queue_id, l.oldest_at, l.id, l.partition_ids
  FROM (SELECT *, $1::smallint AS kind FROM unnest($2::int[], $3::timestamptz[], $4::bigint[], $5::int[])
    AS u (queue_id, oldest_at, id, nth) OFFSET 0) u
  JOIN queen.log_age_lists l ON l.kind = ANY (ARRAY[u.kind]) AND l.queue_id = u.queue_id
    AND l.oldest_at = u.oldest_at AND l.id = u.id FOR UPDATE OF l SKIP LOCKED),
gone AS (DELETE FROM queen.log_age_lists l USING taken t WHERE l.kind = ANY (ARRAY[t.kind])
  AND l.queue_id = t.queue_id AND l.oldest_at = t.oldest_at AND l.id = t.id),
members AS (SELECT m.nth, m.queue_id, m.id, min(m.oldest_at) OVER (PARTITION BY m.nth) AS oldest_at,
    (row_number() OVER (PARTITION BY m.nth ORDER BY m.id) - 1) / $7 AS part
  FROM (SELECT t.nth, t.queue_id, i.id, min(t.oldest_at) AS oldest_at
    FROM taken t CROSS JOIN LATERAL unnest(t.partition_ids) AS i (id)
    WHERE i.id <> ALL ($6) GROUP BY t.nth, t.queue_id, i.id) m)
INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
SELECT $1, queue_id, min(oldest_at), array_agg(id ORDER BY id) FROM members GROUP BY nth, queue_id, part
