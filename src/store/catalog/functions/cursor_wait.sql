-- The one definition of a cursor's state. The claims, the checks, the census and all listings call it, and the planner inlines it, so a
-- caller pays only for the columns that it uses. `cursors/mod.rs` says how to add a reason to wait.

-- Says why the cursor `c` cannot deliver at the time `at`, and until when. A missing cursor does not wait. `is_ordered` is the option of
-- its queue: an unordered queue ignores a retry delay that is left from ordered delivery, but not such a lease.
--
-- reason          The first of these that applies, or NULL:
--                   crashed  The broker has paused the cursor, because its next job keeps crashing the worker.
--                   paused   An operator or a handler has paused it.
--                   leased   It has a live ordered lease.
--                   held     It waits for the retry of a job that keeps its place although it fails.
--                   retry    It waits for another retry, or for a postponed message.
-- until           When the last of its waits ends, or has ended. It is later than `at` exactly if there is a reason, and can be `infinity`.
-- leased_until    The end of its live ordered lease, even during a pause.
-- delayed_until   The end of its current retry delay, even during a pause.
-- pause_ends_at   NULL if it is not paused, or if only a resume ends the pause.
-- last_paused_at  The latest time up to `at` at which it was paused.
--
-- Single messages can wait although their cursor does not: for delayedProcessing, windowBuffer, their own retry on an unordered queue, or
-- a limit (`queen.limited_until`).
CREATE OR REPLACE FUNCTION queen.cursor_wait(c queen.log_consumers, is_ordered boolean, at timestamptz)
RETURNS TABLE (reason text, until timestamptz, leased_until timestamptz, delayed_until timestamptz, is_paused boolean,
    pause_ends_at timestamptz, last_paused_at timestamptz)
LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN c.paused_until > at THEN CASE WHEN queen.has_crash_pause(c) THEN 'crashed' ELSE 'paused' END
                WHEN lease_end > at THEN 'leased'
                WHEN delay_end > at THEN CASE WHEN queen.held_job(c) IS NULL THEN 'retry' ELSE 'held' END END,
        greatest(c.paused_until, lease_end, delay_end),
        CASE WHEN lease_end > at THEN lease_end END,
        CASE WHEN delay_end > at THEN delay_end END,
        (c.paused_until > at) IS TRUE,
        CASE WHEN c.paused_until > at THEN nullif(c.paused_until, 'infinity') END,
        CASE WHEN c.paused_until IS NOT NULL THEN least(c.paused_until, at) END
    FROM (SELECT CASE WHEN c.worker_id IS NOT NULL THEN c.lease_expires_at END, CASE WHEN is_ordered THEN c.not_before END) AS ends (lease_end, delay_end)
$$;
GRANT EXECUTE ON FUNCTION queen.cursor_wait TO PUBLIC;

-- Whether the broker has paused this cursor, because its next job keeps crashing the worker. That pause has no end, so it needs no
-- pause_set_at, and that column marks it.
CREATE OR REPLACE FUNCTION queen.has_crash_pause(c queen.log_consumers) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT (c.pause_set_at = '-infinity' AND c.paused_until IS NOT NULL) IS TRUE
$$;
GRANT EXECUTE ON FUNCTION queen.has_crash_pause TO PUBLIC;

-- Returns the offset of a cursor's held job, or NULL. The fast path of acks and resets of the retry count leave the column behind.
CREATE OR REPLACE FUNCTION queen.held_job(c queen.log_consumers) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN c.held_offset > c.committed AND (c.batch_retry_count > 0 OR queen.has_crash_pause(c)) THEN c.held_offset END
$$;
GRANT EXECUTE ON FUNCTION queen.held_job TO PUBLIC;

-- Returns `is_ordered` for a caller of cursor_wait that has not read the queue. It matters only for a cursor with a retry delay, so other
-- cursors cost no lookup.
CREATE OR REPLACE FUNCTION queen.keeps_delay(reader int, not_before timestamptz) RETURNS boolean LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN (SELECT ordered FROM queen.queues WHERE id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader));
END $$;
GRANT EXECUTE ON FUNCTION queen.keeps_delay TO PUBLIC;
