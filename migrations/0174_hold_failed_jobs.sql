-- The job that keeps its place although it fails. queen.held_job says when the value applies.
ALTER TABLE queen.log_consumers ADD COLUMN held_offset bigint;

-- The function gains the parameter `held`. Running brokers call it, so it is replaced in one transaction.
DROP FUNCTION queen.write_cursors;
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
