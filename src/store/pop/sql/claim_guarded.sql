-- The fast path of pops: leases one partition for each of many pops, if its cursor is free and has a next message.
-- Returns a row for each lease, and writes the same values as `claim.sql`. `row_addresses.rs` explains the lookups by
-- `ctid`, the check of `xmax` and the lock timeout.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]
--   $3 partition_ctids text[]     $4 cursor_ctids text[]       (hints, may be NULL)
--   $5 lease_ids uuid[]           $6 messages_max bigint[]     $7 lease_seconds float8[]
UPDATE queen.log_consumers c
SET worker_id = u.worker_id, batch_end = least(p.last_offset, c.committed + u.messages_max),
  lease_acquired_at = statement_timestamp(),
  lease_expires_at = clock_timestamp() + make_interval(secs => u.lease_seconds),
  attempts = queen.next_attempt(c),
  attempt_start = c.committed + 1, attempt_end = least(p.last_offset, c.committed + u.messages_max)
FROM (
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
    LIMIT 1) p
-- Lease only if the cursor is plain and has no row lock, and its next message is stored.
WHERE c.ctid = u.cursor_row AND (c.xmax = '0' OR c.xmax = c.xmin) AND queen.is_plain_cursor(c, u.worker_id)
  AND c.committed < p.last_offset AND c.committed + 1 >= p.log_start
RETURNING u.ord, c.ctid::text, p.name, c.committed, c.batch_end, c.attempts, p.last_offset > c.batch_end AS has_more
