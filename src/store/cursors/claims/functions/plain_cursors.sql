-- The rules that the guarded claim and the hand-over share. The planner inlines both functions.

-- Whether a guarded statement may put the lease `lease_id` on this cursor. Every other cursor needs the general claim.
CREATE OR REPLACE FUNCTION queen.is_plain_cursor(c queen.log_consumers, lease_id uuid) RETURNS boolean LANGUAGE sql STABLE AS $$
    -- The cursor has no lease or pause, and was not used by an unordered queue.
    SELECT c.worker_id IS NULL AND (c.paused_until > statement_timestamp()) IS NOT TRUE AND c.handed_out IS NULL
        -- Its retry delay has ended, and followed only failures. After other deliveries, the general claim sets excused_attempts.
        AND (c.not_before IS NULL OR c.not_before <= statement_timestamp() AND (c.attempts > c.batch_retry_count) IS NOT TRUE)
        -- Only the general claim decides whether a message is delivered alone, and clears the counts of earlier messages.
        AND c.expired_ends IS NULL AND c.excused_attempts IS NULL AND (c.attempts IS NULL OR NOT queen.is_paced_lease(lease_id))
$$;
GRANT EXECUTE ON FUNCTION queen.is_plain_cursor TO PUBLIC;

-- Returns the delivery attempt of a plain cursor's next lease.
CREATE OR REPLACE FUNCTION queen.next_attempt(c queen.log_consumers) RETURNS int LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN c.attempt_start = c.committed + 1 THEN c.attempts + 1 WHEN c.attempt_end > c.committed THEN 2 ELSE 1 END
$$;
GRANT EXECUTE ON FUNCTION queen.next_attempt TO PUBLIC;
