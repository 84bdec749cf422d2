-- Updates cursors after acks, each only if it is unchanged since `read_span.sql` read it, and stores their dead letters.
-- Returns a row for each cursor that was updated. Unless `waits` is set, locked and fenced cursors are left out.
--
--   The cursors:      $1 partition_ids bigint[], $2 group_ids int[]
--   As read:          $3 committed bigint[], $4 retry_counts int[], $5 batch_ends bigint[], $6 lease_ids uuid[],
--                     $7 is_live boolean[]
--   The new values:   $8, $9, $10, $11, $12, $13, $14 (the parameters of `queen.write_cursors` after the first)
--   If `has_letters`: $15 dead_letter_ids uuid[] (one per cursor, may be NULL), and the inserted columns in
--                     $16, $17, $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28, $29, $30, $31
WITH settled AS (
  SELECT (queen.write_cursors(ARRAY (
    SELECT (
      SELECT ctid FROM queen.log_consumers c
      WHERE ctid = (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
          AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)
        AND (c.committed, c.batch_retry_count, c.batch_end, c.worker_id, coalesce(c.lease_expires_at > clock_timestamp(), false))
          IS NOT DISTINCT FROM (u.committed, u.retry_count, u.batch_end, u.worker_id, u.is_live)
        AND c.handed_out IS NULL
  \if :waits
        AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = u.group_id) IS NOT FALSE
      FOR NO KEY UPDATE)
  \else
        -- The timeout is for the locks that the triggers on dead letters take.
        AND u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
          WHERE id = ANY ($2) AND NOT fenced AND set_config('lock_timeout', '100ms', true) <> ''))
      FOR NO KEY UPDATE SKIP LOCKED)
  \endif
    FROM (
      SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::bigint[]), unnest($4::int[]), unnest($5::bigint[]),
        unnest($6::uuid[]), unnest($7::boolean[])
    ) AS u (partition_id, group_id, committed, retry_count, batch_end, worker_id, is_live)),
    $8, $9, $10, $11, $12, $13, $14)).nth AS ord)
\if :has_letters
, filed AS (
  INSERT INTO queen.dead_letters (id, tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
    message_id, transaction_id, payload, reason, retry_count, message_created_at, is_encrypted, headers)
  SELECT * FROM unnest($16::uuid[], $17::uuid[], $18::int[], $19::bigint[], $20::bigint[], $21::text[], $22::text[],
    $23::text[], $24::uuid[], $25::text[], $26::bytea[], $27::text[], $28::int[], $29::timestamptz[], $30::boolean[],
    $31::text[]) AS l (id)
  WHERE l.id = ANY (ARRAY (SELECT ($15::uuid[])[ord] FROM settled)))
\endif
SELECT ord::bigint FROM settled
