-- An operator's changes to messages that are running or wait for a retry.

-- Makes a message due now, or finishes it if `gives_up` is set. `lease` is the lease that the caller has seen on it. A live lease ends
-- for its other messages too, because queen.ack(lease_id) would otherwise commit the effects of a message that it no longer holds.
--
-- The outcome is `done`, `gone` (finished or leased again), `locked`, or `behind` (an ordered cursor would skip earlier messages).
-- The arrays list the cursors that may have something to deliver.
CREATE OR REPLACE FUNCTION queen.change_job(part bigint, reader int, target bigint, lease uuid, gives_up boolean,
    OUT outcome text, OUT partitions bigint[], OUT groups int[])
LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
    conflates boolean;
    first bigint;
    c record;
    d record;
BEGIN
    outcome := 'gone';
    partitions := ARRAY[part];
    groups := ARRAY[reader];
    SELECT conflation INTO conflates FROM queen.consumer_groups WHERE id = reader AND (NOT fenced OR queen.check_queue(queue_id));
    -- An application that calls queen.ack can keep a leased cursor locked for long.
    PERFORM FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader AND worker_id IS NOT NULL
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE NOWAIT;
    SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
    IF NOT FOUND OR conflates IS NULL OR target <= c.committed THEN
        RETURN;
    END IF;

    IF c.handed_out IS NOT NULL THEN
        SELECT ctid, lease_id, lease_id IS NOT NULL AND due_at > at AS is_live INTO d FROM queen.deliveries
        WHERE partition_id = part AND group_id = reader AND log_offset = target LIMIT 1 FOR UPDATE NOWAIT;
        IF NOT FOUND OR d.is_live AND d.lease_id IS DISTINCT FROM lease THEN
            RETURN;
        ELSIF gives_up THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
        ELSIF d.lease_id IS NULL THEN
            UPDATE queen.deliveries SET started_at = least(started_at, at), due_at = least(due_at, at) WHERE ctid = d.ctid;
        END IF;
        IF d.is_live THEN
            PERFORM FROM queen.deliveries WHERE lease_id = lease FOR UPDATE NOWAIT;
            WITH released AS (
                UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = at, due_at = at WHERE lease_id = lease
                RETURNING partition_id, group_id)
            SELECT array_agg(partition_id), array_agg(group_id) INTO partitions, groups
            FROM (SELECT * FROM released UNION SELECT part, reader ORDER BY 1, 2) cursors;
        END IF;
        PERFORM queen.note_due(u.partition_id, u.group_id, at) FROM unnest(partitions, groups) AS u (partition_id, group_id);
    ELSIF c.lease_expires_at > at AND c.worker_id IS DISTINCT FROM lease THEN
        RETURN;
    ELSIF gives_up THEN
        first := greatest(c.committed + 1, (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1));
        IF NOT conflates AND target > first + cardinality(queen.hidden_offsets(part, reader, first, target - 1)) THEN
            outcome := 'behind';
            RETURN;
        END IF;
        UPDATE queen.log_consumers SET committed = target, total_consumed = total_consumed + (target - committed), batch_retry_count = 0,
            attempts = CASE WHEN attempt_end > target THEN attempts END, attempt_start = CASE WHEN attempt_end > target THEN attempt_start END,
            attempt_end = CASE WHEN attempt_end > target THEN attempt_end END, last_error = NULL,
            released_end = greatest(released_end, batch_end),
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL
        WHERE ctid = c.ctid;
    -- An expired lease stays, because the next claim counts it against maxDeliveries.
    ELSIF c.worker_id IS NULL OR c.lease_expires_at > at THEN
        UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end),
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL
        WHERE ctid = c.ctid;
    END IF;
    outcome := 'done';
EXCEPTION WHEN lock_not_available THEN
    outcome := 'locked';
END $$;
GRANT EXECUTE ON FUNCTION queen.change_job TO PUBLIC;
