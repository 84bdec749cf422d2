-- Creates cursors for groups that have none in these partitions, and leases messages in the same insert. The arrays
-- have one element per candidate, sorted by (partition, group).
--
-- The result has a row for each intended lease, followed by a row with only `id` and `group_id` for each leased cursor
-- that was inserted. A lease exists only if it has both rows: another transaction may have created the cursor first.
--
--   $1 group_ids int[]            $2 partition_ids bigint[]    $3 lease_ids uuid[]
--   $4 requests int[] (the pop that each candidate belongs to) $5 nth int[] (the candidate's rank within its pop)
--   $6 messages_max bigint[]      $7 partitions_max bigint[]   (both apply to the whole pop)
--   $8 lease_seconds float8[]     $9 leasing boolean[] (false creates the cursor without a lease)
WITH p AS MATERIALIZED (
  SELECT u.*, p.queue_id, p.name, p.log_start, p.last_offset, p.last_write_at
  FROM unnest($1::int[], $2::bigint[], $3::uuid[], $4::int[], $5::int[], $6::bigint[], $7::bigint[], $8::float8[],
    $9::boolean[]) AS u (group_id, id, worker_id, request, nth, messages_max, partitions_max, lease_seconds, leasing)
  JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.id])
  ORDER BY u.id FOR KEY SHARE OF p),
-- Locks the groups against deletion, so that no cursor outlives its group.
kept AS MATERIALIZED (
  SELECT id FROM queen.consumer_groups
  WHERE id = ANY (ARRAY (SELECT DISTINCT group_id FROM p)) AND (NOT fenced OR queen.check_queue(queue_id))
  ORDER BY id FOR KEY SHARE),
placed AS MATERIALIZED (
  SELECT p.*, g.conflation, s.committed
  FROM p, LATERAL (SELECT * FROM queen.consumer_groups WHERE id = p.group_id OFFSET 0) g,
    queen.start_of(g, p.id, p.log_start, p.last_offset, p.last_write_at) s
  WHERE g.id = ANY (ARRAY (SELECT id FROM kept)) AND g.queue_id = p.queue_id),
sized AS (
  SELECT *, count(*) FILTER (WHERE available > 0) OVER w AS rank, sum(available) OVER w - available AS before
  FROM (
    SELECT *, greatest(committed, log_start - 1) + 1 AS first,
      greatest(last_offset - greatest(committed, log_start - 1), 0) AS available
    FROM placed) counted
  WINDOW w AS (PARTITION BY request ORDER BY nth)),
-- Each pop takes from its partitions in order until it has enough. `last` is NULL for the remaining partitions.
taken AS MATERIALIZED (
  SELECT *,
    CASE WHEN leasing AND NOT conflation AND available > 0 AND before < messages_max AND rank <= partitions_max
      THEN first + least(available, messages_max - before)::bigint - 1 END AS last
  FROM sized),
-- Locks the cursors' keys and inserts those that do not exist yet.
made AS (
  INSERT INTO queen.log_consumers (partition_id, group_id, committed, total_consumed, attempts, attempt_start,
    attempt_end, batch_end, worker_id, lease_expires_at, lease_acquired_at)
  SELECT DISTINCT ON (id, group_id) id, group_id, committed, CASE WHEN committed <> -1 THEN 0 END,
    CASE WHEN last IS NOT NULL THEN 1 END, CASE WHEN last IS NOT NULL THEN first END, last, last,
    CASE WHEN last IS NOT NULL THEN worker_id END,
    CASE WHEN last IS NOT NULL THEN clock_timestamp() + make_interval(secs => lease_seconds) END,
    CASE WHEN last IS NOT NULL THEN clock_timestamp() END
  FROM taken
  WHERE (id, group_id) NOT IN (
    SELECT k.* FROM (SELECT array_agg(id) AS ids, array_agg(group_id) AS groups FROM taken) a,
      queen.lock_cursor_keys(a.ids, a.groups) k)
  ORDER BY id, group_id ON CONFLICT DO NOTHING
  RETURNING partition_id, group_id, batch_end, worker_id, lease_expires_at),
listed AS (
  INSERT INTO queen.leases AS l
  SELECT worker_id, array_agg(partition_id), max(lease_expires_at) FROM made WHERE queen.is_listed_lease(worker_id) GROUP BY worker_id
  ON CONFLICT (id) DO UPDATE SET partition_ids = l.partition_ids || excluded.partition_ids, expires_at = greatest(l.expires_at, excluded.expires_at)),
results AS (
  SELECT id, group_id, request, name, committed, first, last, last_offset, worker_id FROM taken WHERE last IS NOT NULL
  UNION ALL
  SELECT partition_id, group_id, NULL, NULL, NULL, NULL, NULL, NULL, NULL FROM made WHERE batch_end IS NOT NULL)
SELECT * FROM results
