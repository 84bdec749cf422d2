-- Imports cursors. This follows the CTE `placed`, which holds the records (`Kind::placed`).
, cursors AS MATERIALIZED (SELECT r.*, r.partition_id AS id, CASE WHEN "handedOut" IS NOT NULL THEN timestamptz '-infinity' END AS next_due,
  CASE WHEN "delayedAt" <= "notBefore" THEN "delayedAt" END AS delayed_at,
  CASE WHEN "pausedUntil" >= '9999-01-01Z' THEN 'infinity' ELSE "pausedUntil" END AS paused_until,
  CASE WHEN "pausedByCrashes" THEN '-infinity' WHEN "pauseSetAt" <= "pausedUntil" THEN "pauseSetAt" END AS pause_set_at,
  queen.pack_error("errorOffset", encrypted, payload) AS last_error,
  (SELECT ctid FROM queen.log_consumers WHERE partition_id = r.partition_id AND group_id = r.group_id LIMIT 1) AS place
  FROM placed r),
changed AS (UPDATE queen.log_consumers c SET committed = r.committed, total_consumed = nullif(r.consumed, r.committed + 1),
  batch_retry_count = r.retries, attempts = r.attempts, attempt_start = r."attemptStart", attempt_end = r."attemptEnd",
  handed_out = r."handedOut", next_due = r.next_due, lease_acquired_at = r.delayed_at, last_error = r.last_error,
  paused_until = r.paused_until, pause_set_at = r.pause_set_at, held_offset = r."heldOffset",
  expired_ends = r."expiredLeaseEnds", not_before = r."notBefore" FROM cursors r WHERE c.ctid = r.place),
fresh AS MATERIALIZED (SELECT * FROM cursors WHERE place IS NULL),
inserted AS (INSERT INTO queen.log_consumers (partition_id, group_id, handed_out, next_due, committed, total_consumed, batch_retry_count, attempts,
    attempt_start, attempt_end, expired_ends, not_before, lease_acquired_at, last_error, paused_until, pause_set_at, held_offset)
  SELECT DISTINCT ON (id, group_id) id, group_id, "handedOut", next_due, committed, nullif(consumed, committed + 1), retries, attempts,
    "attemptStart", "attemptEnd", "expiredLeaseEnds", "notBefore", delayed_at, last_error, paused_until, pause_set_at, "heldOffset"
  FROM fresh WHERE (id, group_id) NOT IN (
    SELECT * FROM queen.lock_cursor_keys(ARRAY (SELECT id FROM fresh), ARRAY (SELECT group_id FROM fresh))) ORDER BY id, group_id)
SELECT FROM cursors
