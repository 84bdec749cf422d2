-- Stores segments like `append_guarded.sql`, and also leases the new messages to pops that are waiting for them.
-- Returns a row for each partition that was written, and a further row with `attempt` set for each lease.
--
--   Per segment, sorted by partition id:
--     $1 partition_ids bigint[]   $2 partition_ctids text[] (hints, may be NULL)
--     $3 base_offsets bigint[]    $4 message_counts int[]      $5 expected_last_writes timestamptz[]
--     $6 last_ids uuid[]          $7 payload_bytes int[]       $8 frames bytea[]        $9 hashes bytea[]
--     $10 dated_from timestamptz[]  $11 dated_until timestamptz[] (the commit times that fit the ids' timestamps)
--   $12 not_before timestamptz (the earliest time that the database's clock may show)
--   Per queue, as the broker expects it:
--     $13 queue_ids int[]         $14 dedup_window_seconds int[]   $15 encryption_enabled boolean[]
--   Per segment, NULL where no pop is waiting:
--     $16 group_ids int[]         $17 cursor_ctids text[]      $18 lease_ids uuid[]
--     $19 batch_ends bigint[]     $20 lease_seconds float8[]
WITH guarded AS (
  UPDATE queen.log_partitions p
  SET last_offset = n.base + n.count - 1, last_id = n.last_id,
    last_write_at = greatest(statement_timestamp(), p.last_write_at),
    created_at = coalesce(p.created_at, p.last_write_at)
  FROM (
    SELECT u.*,
      coalesce(
        (SELECT ctid FROM queen.log_partitions
          WHERE ctid BETWEEN u.partition_ctid AND u.partition_ctid AND id + 0 = u.partition_id),
        (SELECT ctid FROM queen.log_partitions
          WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1)) AS address
    FROM (
      SELECT unnest($1::bigint[]), unnest($2::text[])::tid, unnest($3::bigint[]), unnest($4::int[]),
        unnest($5::timestamptz[]), unnest($6::uuid[]), unnest($7::int[]), unnest($8::bytea[]), unnest($9::bytea[]),
        unnest($10::timestamptz[]), unnest($11::timestamptz[]),
        unnest($16::int[]), unnest($17::text[])::tid, unnest($18::uuid[]), unnest($19::bigint[]), unnest($20::float8[])
    ) AS u (partition_id, partition_ctid, base, count, written_at, last_id, bytes, frames, hashes,
      dated_from, dated_until, group_id, cursor_ctid, worker_id, batch_end, lease_seconds)
    OFFSET 0) n
  WHERE p.ctid = n.address
    AND p.last_offset = n.base - 1 AND p.last_write_at = n.written_at
    AND p.last_offset >= greatest(p.log_start, p.txns_start)
    AND statement_timestamp() >= $12
    AND cardinality($13::int[]) = cardinality(ARRAY (
      SELECT 1 FROM queen.queues WHERE id = ANY ($13) AND NOT fenced
        AND dedup_window_seconds = ($14::int[])[array_position($13, id)]
        AND encryption_enabled = ($15::boolean[])[array_position($13, id)]))
  RETURNING p.id, p.ctid AS address, p.last_write_at AS at, n.base, n.count, n.bytes, n.frames, n.hashes,
    coalesce(p.last_write_at BETWEEN n.dated_from AND n.dated_until, false) AS dated,
    n.partition_id, n.group_id, n.cursor_ctid, n.worker_id, n.batch_end, n.lease_seconds),
segments AS (
  INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
  SELECT id, base, at, count, bytes, frames FROM guarded),
txns AS (
  INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
  SELECT id, base, at, hashes, dated FROM guarded),
handed_over AS (
  UPDATE queen.log_consumers c
  SET worker_id = u.worker_id, batch_end = u.batch_end, lease_acquired_at = statement_timestamp(),
    lease_expires_at = clock_timestamp() + make_interval(secs => u.lease_seconds),
    attempts = CASE WHEN c.attempt_start = c.committed + 1 THEN c.attempts + 1 ELSE 1 END,
    attempt_start = c.committed + 1, attempt_end = u.batch_end
  FROM (
    SELECT u.partition_id, u.base, u.worker_id, u.batch_end, u.lease_seconds,
      coalesce(
        (SELECT ctid FROM queen.log_consumers WHERE ctid BETWEEN u.cursor_ctid AND u.cursor_ctid
          AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id),
        (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
          AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)) AS cursor_row
    FROM guarded u
    WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
      WHERE id = ANY ($16) AND NOT conflation AND NOT fenced AND set_config('lock_timeout', '100ms', true) <> ''))
    OFFSET 0) u
  -- Lease only if the cursor has no row lock, lease or retry delay, and the group has completed all earlier messages.
  WHERE c.ctid = u.cursor_row AND (c.xmax = '0' OR c.xmax = c.xmin) AND c.worker_id IS NULL AND c.not_before IS NULL AND c.handed_out IS NULL
    AND c.committed = u.base - 1
  RETURNING u.partition_id, c.ctid AS address, c.attempts)
-- This branch runs first, so all partitions are locked before any cursor, and before the lock timeout is set.
SELECT id, address::text, statement_timestamp() AS clock, NULL::int AS attempt FROM guarded
UNION ALL
SELECT partition_id, address::text, statement_timestamp(), attempts FROM handed_over
