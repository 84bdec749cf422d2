-- Works like `append_and_hand_over.sql`, but stores a segment later than expected if other writers have appended
-- (`shared.rs`). It also accepts partitions that retention has emptied.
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
--   Per segment:
--     $21 first_ids uuid[]        $22 shifts_max bigint[]
--   $23 list_max bigint (the most partitions per row of `log_age_lists`)
WITH guarded AS (
  SELECT s.*, ($1::bigint[])[nth] AS partition_id, ($3::bigint[])[nth] + shift AS base, ($16::int[])[nth] AS group_id,
    ($17::text[])[nth]::tid AS cursor_ctid, ($18::uuid[])[nth] AS worker_id, ($19::bigint[])[nth] + shift AS batch_end,
    ($20::float8[])[nth] AS lease_seconds
  FROM queen.append_shared($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $21, $22, $23) s),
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
SELECT partition_id AS id, address::text, statement_timestamp() AS clock, NULL::int AS attempt,
  base, shift, stored_at, previous_at, other_hashes, other_dated
FROM guarded
UNION ALL
SELECT partition_id, address::text, statement_timestamp(), attempts, NULL, NULL, NULL, NULL, NULL, NULL FROM handed_over
