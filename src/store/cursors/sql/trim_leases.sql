-- Applies groups' filters to leases that pops have just taken. Each cursor moves past its leading filtered messages, and its
-- lease either ends at the last message to deliver, or is returned. The result has a row for each lease whose filter is
-- current, with the cursor's address if it was written. `row_addresses.rs` explains the lookups and the check of `xmax`.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]           $3 lease_ids uuid[]          $4 filter_keys bigint[]
--   $5 committed bigint[] (the new value)                      $6 batch_ends bigint[] (NULL returns the lease)
--   $7 filtered bytea[] (NULL keeps the earlier record)        $8 cursor_ctids text[] (hints, may be NULL)
WITH current AS MATERIALIZED (
  SELECT u.*,
    coalesce(
      (SELECT ctid FROM queen.log_consumers WHERE ctid BETWEEN u.cursor_ctid AND u.cursor_ctid
        AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id),
      (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
        AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)) AS cursor_row
  FROM (
    SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::uuid[]), unnest($4::bigint[]), unnest($5::bigint[]),
      unnest($6::bigint[]), unnest($7::bytea[]), unnest($8::text[])::tid, generate_series(1, cardinality($1))
  ) AS u (partition_id, group_id, worker_id, filter_key, committed, batch_end, filtered, cursor_ctid, ord)
  WHERE ((u.group_id, u.filter_key) IN (SELECT id, queen.filter_key(filter) FROM queen.consumer_groups
    WHERE id = ANY ($2) AND (NOT fenced OR queen.check_queue(queue_id)) AND set_config('lock_timeout', '100ms', true) <> '')) IS TRUE),
trimmed AS (
  UPDATE queen.log_consumers c
  SET committed = u.committed, total_consumed = c.total_consumed + (u.committed - c.committed), batch_end = u.batch_end,
    worker_id = CASE WHEN u.batch_end IS NOT NULL THEN c.worker_id END,
    lease_expires_at = CASE WHEN u.batch_end IS NOT NULL THEN c.lease_expires_at END,
    lease_acquired_at = CASE WHEN u.batch_end IS NOT NULL THEN c.lease_acquired_at END,
    filtered = coalesce(u.filtered, c.filtered),
    last_error = CASE WHEN u.committed = c.committed OR queen.error_offset(c.last_error) > u.committed THEN c.last_error END,
    -- A returned lease was no attempt.
    (batch_retry_count, attempts, attempt_start, attempt_end) = (
      SELECT CASE WHEN keeps_counts THEN c.batch_retry_count ELSE 0 END, k.attempts,
        CASE WHEN k.attempts IS NOT NULL THEN first END, CASE WHEN k.attempts IS NOT NULL THEN coalesce(u.batch_end, first) END
      -- The counts belong to the first message of the last delivery. They stay unless a changed filter now leaves out that message.
      FROM (SELECT greatest(c.attempt_start, u.committed + 1) AS first,
          u.committed = c.committed OR (c.attempts > 1 OR c.batch_retry_count > 0)
            AND cardinality(queen.marked_offsets(c.filtered, c.attempt_start, u.committed)) > u.committed - c.attempt_start AS keeps_counts
        OFFSET 0) d,
        LATERAL (SELECT CASE WHEN u.batch_end IS NOT NULL THEN c.attempts WHEN keeps_counts THEN nullif(c.attempts - 1, 0) END AS attempts) k)
  FROM current u
  WHERE c.ctid = u.cursor_row AND (c.xmax = '0' OR c.xmax = c.xmin) AND c.worker_id = u.worker_id AND c.committed <= u.committed
  RETURNING u.ord, c.ctid::text)
SELECT ord, max(ctid) AS ctid FROM (SELECT ord, NULL AS ctid FROM current UNION ALL SELECT ord, ctid FROM trimmed) results GROUP BY ord
