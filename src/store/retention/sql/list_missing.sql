-- Lists partitions that the repair scan has found in no age list, and makes their queues due.
--
--   Per entry:  $1 kinds smallint[]   $2 partition_ids bigint[]
--   $3 scan_begun_at timestamptz   $4 settled_seconds float8   $5 list_max bigint
WITH found AS MATERIALIZED (
  SELECT u.kind, p.queue_id, u.id, a.created_at FROM unnest($1::smallint[], $2::bigint[]) AS u (kind, id)
  JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.id]) CROSS JOIN LATERAL (
    (SELECT created_at FROM queen.log_segments s WHERE u.kind = 0 AND s.partition_id = u.id
       AND s.base_offset >= p.log_start ORDER BY s.base_offset LIMIT 1)
    UNION ALL
    (SELECT created_at FROM queen.log_txns t WHERE u.kind = 1 AND t.partition_id = u.id
       AND t.base_offset >= p.txns_start ORDER BY t.base_offset LIMIT 1)) a
  WHERE a.created_at < $3 - make_interval(secs => $4)),
listed AS (INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT f.kind, f.queue_id, min(f.created_at), array_agg(f.id ORDER BY f.id) FROM (
    SELECT *, (row_number() OVER (PARTITION BY kind, queue_id ORDER BY created_at) - 1) / $5 AS nth
    FROM found) f GROUP BY f.kind, f.queue_id, f.nth),
locked AS MATERIALIZED (
  SELECT f.* FROM (SELECT DISTINCT queue_id, kind FROM found) f CROSS JOIN LATERAL (
    SELECT FROM queen.retention_queues WHERE queue_id = f.queue_id AND (kind = f.kind) IS TRUE FOR UPDATE SKIP LOCKED) r),
checked AS (UPDATE queen.retention_queues r SET check_at = statement_timestamp() FROM locked f
  WHERE r.queue_id = ANY (ARRAY[f.queue_id]) AND (r.kind = f.kind AND r.check_at > statement_timestamp()) IS TRUE)
SELECT count(*) FROM found
