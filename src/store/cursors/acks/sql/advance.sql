-- The fast path of acks: moves many cursors to the end of their leased batches, and releases the leases. Returns a row
-- for each cursor that moved. The arrays are sorted by (partition, group), which is the lock order.
-- `row_addresses.rs` explains the `ctid` lookups, the check of `xmax` and the lock timeout.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]           $3 lease_ids uuid[]
--   $4 committed bigint[]         $5 batch_ends bigint[]       (both as they were when leased)
--   $6 partition_ctids text[]     $7 cursor_ctids text[]       (hints, may be NULL)
--   $8 waits boolean (whether to wait for a locked cursor, or skip it; NULL skips those that only appear to be locked)
--   $9 are_scattered boolean (whether the cursors' pages need no pruning, because few of them share one)
UPDATE queen.log_consumers c
SET committed = c.batch_end, total_consumed = c.total_consumed + (c.batch_end - c.committed), batch_retry_count = 0,
  batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, not_before = NULL, last_error = NULL,
  -- The time of an `autoAck` pop is kept, and shown as the partition's last activity.
  lease_acquired_at = CASE WHEN u.is_auto_ack THEN c.lease_acquired_at END,
  attempts = CASE WHEN c.attempt_end > c.batch_end THEN c.attempts END,
  attempt_start = CASE WHEN c.attempt_end > c.batch_end THEN c.attempt_start END,
  attempt_end = CASE WHEN c.attempt_end > c.batch_end THEN c.attempt_end END
FROM (
  SELECT u.*, queen.is_auto_ack_lease(u.worker_id) AS is_auto_ack,
    coalesce(
      CASE WHEN $9::boolean
        THEN (SELECT ctid FROM queen.log_consumers WHERE ctid = u.cursor_ctid
          AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id)
        ELSE (SELECT ctid FROM queen.log_consumers WHERE ctid BETWEEN u.cursor_ctid AND u.cursor_ctid
          AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id) END,
      (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
        AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)) AS cursor_row
  FROM (
    SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::uuid[]), unnest($4::bigint[]), unnest($5::bigint[]),
      unnest($6::text[])::tid, unnest($7::text[])::tid, generate_series(1, cardinality($1))
  ) AS u (partition_id, group_id, worker_id, committed, batch_end, partition_ctid, cursor_ctid, ord)
  -- The group must still exist, because the cursors of a deleted group remain for a while.
  WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
    WHERE id = ANY ($2) AND NOT fenced AND ($8::boolean IS NOT NULL OR set_config('lock_timeout', '100ms', true) <> '')))
  OFFSET 0) u
WHERE c.ctid = u.cursor_row
  -- The lease can expire during a wait for the lock, so `CASE` checks it afterwards.
  AND CASE
    WHEN CASE WHEN $8 IS NULL THEN c.xmax = '0' OR c.xmax = c.xmin ELSE queen.lock_leased_cursor(c.ctid, u.worker_id, $8) END
    THEN c.lease_expires_at > clock_timestamp() END
  AND c.worker_id = u.worker_id AND c.committed = u.committed AND c.batch_end = u.batch_end
  -- Skip the cursor if retention has deleted both a leased message and its hash. An ack by transaction id would fail in
  -- that case, and this statement must give the same result. An `autoAck` pop names no ids.
  AND (u.is_auto_ack OR coalesce(
    (SELECT least(txns_start, log_start) FROM queen.log_partitions
      WHERE ctid = u.partition_ctid AND id + 0 = u.partition_id),
    (SELECT least(txns_start, log_start) FROM queen.log_partitions
      WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1)) <= u.committed + 1)
RETURNING u.ord, c.ctid::text
