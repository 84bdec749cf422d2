-- The form without `held`. Release 0.8.0 calls it, and the default lets those calls reach the new form.
DROP FUNCTION IF EXISTS queen.write_cursors(tid[], bigint[], int[], boolean[], float8[], bytea[], boolean[]);

-- Writes the outcome of acks into cursors that the transaction has locked. Every ack on an ordered queue calls this function, except
-- the fast path (sql/advance.sql), which must have the same effect (I6).
--
-- The arrays have one element per cursor, and a NULL address is skipped. The result has a row for each written cursor.
--   targets     The new value of `committed`
--   releases    Whether the lease ends
--   delays      The seconds until the next delivery. NULL keeps the current delay, and 0 clears it.
--   errors      The last error to store, or NULL
--   unstarted   Whether the consumer has not started the message after the target
--   held        The offset of the message if it has failed without a retry limit, or NULL
CREATE OR REPLACE FUNCTION queen.write_cursors(addresses tid[], targets bigint[], retry_counts int[], releases boolean[], delays float8[],
    errors bytea[] DEFAULT NULL, unstarted boolean[] DEFAULT NULL, held bigint[] DEFAULT NULL)
RETURNS TABLE (nth int, delayed_until timestamptz) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY UPDATE queen.log_consumers c SET
        committed = m.target, total_consumed = c.total_consumed + (m.target - c.committed), batch_retry_count = m.retries,
        last_error = CASE WHEN errors[m.nth] IS NOT NULL THEN queen.unless_removed(c.partition_id, errors[m.nth])
                          WHEN m.target = c.committed THEN c.last_error END,
        held_offset = CASE WHEN m.target = c.committed AND m.retries = c.batch_retry_count THEN c.held_offset ELSE held[m.nth] END,
        paused_until = CASE WHEN c.pause_set_at = '-infinity' AND m.target > c.committed THEN NULL ELSE c.paused_until END,
        -- A message that was not started keeps only the attempts that were its own.
        attempts = CASE WHEN c.attempt_end > m.target THEN CASE WHEN unstarted[m.nth] IS NOT TRUE THEN c.attempts
                        WHEN c.attempt_start > m.target THEN greatest(c.attempts - 1, 0) ELSE 0 END END,
        attempt_start = CASE WHEN c.attempt_end > m.target THEN greatest(c.attempt_start, CASE WHEN unstarted[m.nth] THEN m.target + 1 END) END,
        attempt_end = CASE WHEN c.attempt_end > m.target THEN c.attempt_end END,
        released_end = greatest(c.released_end, CASE WHEN m.is_released AND c.batch_end > m.target THEN c.batch_end END),
        batch_end = CASE WHEN NOT m.is_released THEN c.batch_end END,
        worker_id = CASE WHEN NOT m.is_released THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT m.is_released THEN c.lease_expires_at END,
        -- Without a lease, this is the time at which the delay began (store/clock/repair.rs).
        lease_acquired_at = CASE WHEN m.delay > 0 THEN clock_timestamp()
                                 WHEN NOT m.is_released OR m.delay IS NULL AND c.not_before IS NOT NULL THEN c.lease_acquired_at END,
        not_before = CASE WHEN m.delay IS NULL THEN c.not_before WHEN m.delay > 0 THEN clock_timestamp() + make_interval(secs => m.delay) END
    FROM (SELECT unnest(addresses), unnest(targets), unnest(retry_counts), unnest(releases), unnest(delays),
                 generate_series(1, cardinality(addresses))) AS m (address, target, retries, is_released, delay, nth)
    WHERE c.ctid = m.address
    RETURNING m.nth, c.not_before;
END $$;
GRANT EXECUTE ON FUNCTION queen.write_cursors TO PUBLIC;
