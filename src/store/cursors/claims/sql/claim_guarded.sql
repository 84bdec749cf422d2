-- The fast path of pops: leases the partitions whose cursor is free and has a next message. Returns a row for each
-- lease, and writes the same values as the general claim. `row_addresses.rs` explains the lookups by `ctid`, the check
-- of `xmax` and the lock timeout.
--
-- The arrays have one element per candidate. Candidates with the same lease id belong to one pop, which needs the
-- variant `wide`. That variant also returns a row without `batch_end` for each partition that is empty.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]
--   $3 partition_ctids text[]     $4 cursor_ctids text[]       (hints, may be NULL)
--   $5 lease_ids uuid[]           $6 messages_max bigint[]     $7 lease_seconds float8[]
WITH candidates AS (
  SELECT u.*, p.* FROM (
    SELECT u.*,
      coalesce(
        (SELECT ctid FROM queen.log_consumers WHERE ctid BETWEEN u.cursor_ctid AND u.cursor_ctid
          AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id),
        (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
          AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)) AS cursor_row
    FROM (
      SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::text[])::tid, unnest($4::text[])::tid,
        unnest($5::uuid[]), unnest($6::bigint[]), unnest($7::float8[]), generate_series(1, cardinality($1))
    ) AS u (partition_id, group_id, partition_ctid, cursor_ctid, worker_id, messages_max, lease_seconds, ord)
    WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
      WHERE id = ANY ($2) AND NOT conflation AND NOT fenced AND set_config('lock_timeout', '100ms', true) <> ''))
    -- `OFFSET 0` makes PostgreSQL compute each address only once.
    OFFSET 0) u,
    LATERAL (
      (SELECT name, last_offset, log_start FROM queen.log_partitions
        WHERE ctid = u.partition_ctid AND id + 0 = u.partition_id)
      UNION ALL
      (SELECT name, last_offset, log_start FROM queen.log_partitions
        WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1)
      LIMIT 1) p)
\if :wide
-- Divides each pop's messages among its candidates, in their order. A candidate that a later statement must serve keeps
-- its share. A cursor that is not plain may have a suspect, so it leaves nothing for the candidates after it.
, shares AS MATERIALIZED (
  SELECT ord, worker_id, lease_seconds, cursor_row, name, last_offset, log_start, done,
    least(wanted, messages_max + wanted - sum(wanted) OVER (PARTITION BY worker_id ORDER BY ord ROWS UNBOUNDED PRECEDING)) AS messages_max
  FROM (
    SELECT u.*, c.committed AS done,
      CASE WHEN c.committed >= u.last_offset OR c.is_leased THEN 0 WHEN NOT c.is_plain THEN u.messages_max
        ELSE least(u.last_offset - coalesce(c.committed, u.log_start - 1), u.messages_max) END::int AS wanted
    FROM candidates u LEFT JOIN LATERAL (
      SELECT committed, worker_id IS NOT NULL AND lease_expires_at > statement_timestamp() AS is_leased,
        queen.is_plain_cursor(c, u.worker_id) AS is_plain
      FROM queen.log_consumers c WHERE ctid = u.cursor_row OFFSET 0) c ON true) u),
leased AS (
\endif
UPDATE queen.log_consumers c
SET worker_id = u.worker_id, batch_end = least(u.last_offset, c.committed + u.messages_max),
  lease_acquired_at = statement_timestamp(),
  lease_expires_at = clock_timestamp() + make_interval(secs => u.lease_seconds), not_before = NULL,
  attempts = queen.next_attempt(c),
  attempt_start = c.committed + 1, attempt_end = least(u.last_offset, c.committed + u.messages_max)
\if :wide
FROM (SELECT * FROM shares WHERE messages_max > 0) u
\else
FROM candidates u
\endif
-- Lease only if the cursor is plain and has no row lock, and its next message is stored.
WHERE c.ctid = u.cursor_row AND (c.xmax = '0' OR c.xmax = c.xmin) AND queen.is_plain_cursor(c, u.worker_id)
  AND c.committed < u.last_offset AND c.committed + 1 >= u.log_start
RETURNING u.ord, c.ctid::text, u.name, c.committed, c.batch_end, c.attempts, u.last_offset > c.batch_end AS has_more
\if :wide
  , c.partition_id, c.worker_id, c.lease_expires_at),
listed AS (
  INSERT INTO queen.leases AS l
  SELECT worker_id, array_agg(partition_id), max(lease_expires_at) FROM leased WHERE queen.is_listed_lease(worker_id) GROUP BY worker_id
  ON CONFLICT (id) DO UPDATE SET partition_ids = l.partition_ids || excluded.partition_ids, expires_at = greatest(l.expires_at, excluded.expires_at)),
results AS (
  SELECT ord, ctid, name, committed, batch_end, attempts, has_more FROM leased
  UNION ALL
  SELECT ord, cursor_row::text, name, done, NULL, 0, false FROM shares WHERE done >= last_offset)
SELECT * FROM results
\endif
