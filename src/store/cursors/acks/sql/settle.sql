-- Updates cursors after acks, each only if it is unchanged since `read_span.sql` read it, and stores their dead letters.
-- Returns a row for each cursor that was updated. Unless `waits` is set, locked and fenced cursors are left out.
--
--   The cursors:      $1 partition_ids bigint[], $2 group_ids int[]
--   As read:          $3 committed bigint[], $4 retry_counts int[], $5 batch_ends bigint[], $6 lease_ids uuid[],
--                     $7 is_live boolean[]
--   The new values:   $8 committed bigint[], $9 retry_counts int[], $10 release_lease boolean[],
--                     $11 retry_delay_seconds float8[] (NULL keeps the current delay, and 0 clears it)
--   If `has_letters`: $12 dead_letter_ids uuid[] (one per cursor, may be NULL), and the inserted columns in
--                     $13, $14, $15, $16, $17, $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28,
--                     $29 last_errors bytea[] (one per cursor, may be NULL), $30 is_next_unstarted boolean[]
WITH settled AS (
  UPDATE queen.log_consumers c
  SET committed = u.new_committed, total_consumed = c.total_consumed + (u.new_committed - c.committed),
    batch_retry_count = u.new_retry_count,
    last_error = CASE
  \if :has_letters
      WHEN ($29::bytea[])[u.ord] IS NOT NULL THEN queen.unless_removed(u.partition_id, ($29::bytea[])[u.ord])
  \endif
      WHEN u.new_committed = c.committed THEN c.last_error END,
  \if :has_letters
    -- A message that was not started keeps only the attempts that were its own.
    attempts = CASE WHEN c.attempt_end > u.new_committed THEN CASE WHEN NOT ($30::boolean[])[u.ord] THEN c.attempts
      WHEN c.attempt_start > u.new_committed THEN greatest(c.attempts - 1, 0) ELSE 0 END END,
    attempt_start = CASE WHEN c.attempt_end > u.new_committed
      THEN greatest(c.attempt_start, CASE WHEN ($30::boolean[])[u.ord] THEN u.new_committed + 1 END) END,
  \else
    attempts = CASE WHEN c.attempt_end > u.new_committed THEN c.attempts END,
    attempt_start = CASE WHEN c.attempt_end > u.new_committed THEN c.attempt_start END,
  \endif
    attempt_end = CASE WHEN c.attempt_end > u.new_committed THEN c.attempt_end END,
    released_end = greatest(c.released_end, CASE WHEN u.releases AND c.batch_end > u.new_committed THEN c.batch_end END),
    batch_end = CASE WHEN u.releases THEN NULL ELSE c.batch_end END,
    worker_id = CASE WHEN u.releases THEN NULL ELSE c.worker_id END,
    lease_expires_at = CASE WHEN u.releases THEN NULL ELSE c.lease_expires_at END,
    -- Without a lease, this is the time at which the delay began (`store/clock/repair.rs`).
    lease_acquired_at = CASE WHEN u.delay > 0 THEN clock_timestamp()
      WHEN u.releases AND c.not_before IS NULL THEN NULL ELSE c.lease_acquired_at END,
    not_before = CASE WHEN u.delay IS NULL THEN c.not_before
      WHEN u.delay > 0 THEN clock_timestamp() + make_interval(secs => u.delay) END
  FROM (
    SELECT u.*, (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
      AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1) AS cursor_row
    FROM (
      SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::bigint[]), unnest($4::int[]), unnest($5::bigint[]),
        unnest($6::uuid[]), unnest($7::boolean[]), unnest($8::bigint[]), unnest($9::int[]), unnest($10::boolean[]),
        unnest($11::float8[]), generate_series(1, cardinality($1))
    ) AS u (partition_id, group_id, committed, retry_count, batch_end, worker_id, is_live, new_committed, new_retry_count,
      releases, delay, ord)
  \if :waits
    WHERE (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = u.group_id) IS NOT FALSE
    OFFSET 0) u
  WHERE c.ctid = u.cursor_row
  \else
    -- The timeout is for the locks that the triggers on dead letters take.
    WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
      WHERE id = ANY ($2) AND NOT fenced AND set_config('lock_timeout', '100ms', true) <> ''))
    OFFSET 0) u,
    LATERAL (SELECT ctid AS address FROM queen.log_consumers WHERE ctid = u.cursor_row FOR NO KEY UPDATE SKIP LOCKED) l
  WHERE c.ctid = l.address
  \endif
    AND (c.committed, c.batch_retry_count, c.batch_end, c.worker_id, coalesce(c.lease_expires_at > clock_timestamp(), false))
      IS NOT DISTINCT FROM (u.committed, u.retry_count, u.batch_end, u.worker_id, u.is_live)
    AND c.handed_out IS NULL
  RETURNING u.ord)
\if :has_letters
, filed AS (
  INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
    message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers)
  SELECT * FROM unnest($13::uuid[], $14::uuid[], $15::int[], $16::bigint[], $17::bigint[], $18::text[], $19::text[],
    $20::text[], $21::uuid[], $22::text[], $23::bytea[], $24::text[], $25::int[], $26::timestamptz[], $27::boolean[],
    $28::text[]) AS l (id)
  WHERE l.id = ANY (ARRAY (SELECT ($12::uuid[])[ord] FROM settled)))
\endif
SELECT ord::bigint FROM settled
