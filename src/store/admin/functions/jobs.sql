-- Lists and changes the messages that are running or wait for a retry.

-- Returns the messages that a group has received and not finished, from the offset `low` to `high` of one partition, in that order. A
-- message is `pending` if it only lost its lease together with another one, and `waiting` if it waits for earlier messages.
-- The planner inlines this function, so a LIMIT ends it early.
CREATE OR REPLACE FUNCTION queen.jobs_of_cursor(part bigint, stored_from bigint, stored_to bigint, reader int, reader_name text,
    conflates boolean, low bigint, high bigint)
RETURNS TABLE (log_offset bigint, attempts int, failures int, lease_id uuid, due_at timestamptz, last_error bytea, state text, is_due boolean)
LANGUAGE sql STABLE AS $$
    SELECT j.*, coalesce(j.due_at <= statement_timestamp(), j.state <> 'waiting')
    FROM (SELECT c.*, w.leased_until, w.delayed_until, greatest(committed + 1, stored_from) AS first, coalesce(batch_end, attempt_end) AS last,
                 queen.error_offset(last_error) AS failed
          FROM queen.log_consumers c, queen.cursor_wait(c, queen.keeps_delay(reader, not_before), statement_timestamp()) w
          WHERE partition_id = part AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) c
    CROSS JOIN LATERAL (
        -- The stored due time of a message that was held back says nothing about its delivery.
        (SELECT log_offset, receives, failures, lease_id, CASE WHEN is_waiting IS NOT TRUE THEN due_at END AS due_at, last_error,
             CASE WHEN lease_id IS NOT NULL AND due_at > statement_timestamp() THEN 'running'
                  WHEN is_waiting AND log_offset - 1 > (SELECT queen.finished_to(part, reader, c.first - 1, c.handed_out)) THEN 'waiting'
                  WHEN is_waiting THEN 'pending'
                  WHEN failures + expiries > 0 OR num_nonnulls(lease_id, last_error) > 0 OR due_at > statement_timestamp() THEN 'retrying'
                  ELSE 'pending' END AS state
         FROM queen.deliveries d WHERE c.handed_out IS NOT NULL AND partition_id = part AND group_id = reader
             AND log_offset BETWEEN greatest(c.first, low) AND high
             AND (SELECT queen.hides(group_name, hidden_from, reader_name) FROM queen.group_replays WHERE partition_id = part AND log_offset = d.log_offset) IS NOT TRUE
         ORDER BY log_offset)
        UNION ALL
        SELECT o, coalesce(c.attempts, 0), CASE WHEN is_failed THEN c.batch_retry_count ELSE 0 END, c.worker_id,
            coalesce(c.lease_expires_at, CASE WHEN queen.keeps_delay(reader, c.not_before) THEN c.not_before END),
            CASE WHEN o = c.failed THEN c.last_error END,
            CASE WHEN c.leased_until IS NOT NULL THEN 'running'
                 WHEN is_failed AND (c.batch_retry_count > 0 OR o = c.failed OR c.worker_id IS NOT NULL OR c.delayed_until IS NOT NULL)
                 THEN 'retrying' ELSE 'pending' END
        FROM (
            -- The retry state belongs to the message that a nack has named, or else to the first one.
            SELECT o, o = coalesce(min(o) FILTER (WHERE o = c.failed) OVER (), min(o) OVER ()) AS is_failed
            FROM generate_series(greatest(c.first, CASE WHEN conflates THEN c.last END), least(coalesce(c.last, c.committed + 1), stored_to)) o
            WHERE c.handed_out IS NULL
                AND (SELECT queen.hides(group_name, hidden_from, reader_name) FROM queen.group_replays WHERE partition_id = part AND log_offset = o) IS NOT TRUE
                AND (o = ANY ((SELECT queen.filtered_offsets(part, reader, c.first, c.last) WHERE c.filtered IS NOT NULL)::bigint[])) IS NOT TRUE) m
        WHERE o BETWEEN low AND high) j
    WHERE c.batch_retry_count > 0 OR num_nonnulls(c.handed_out, c.last, c.not_before, c.failed) > 0
$$;
GRANT EXECUTE ON FUNCTION queen.jobs_of_cursor TO PUBLIC;

-- Makes a message due now, or finishes it if `gives_up` is set. `lease` is the lease that the caller has seen on it.
--
-- Either ends a pause that the job's crashes have caused.
--
-- A job that is made due must run again, even if it has used up its deliveries. Only a lease that a pop finds expired can exhaust
-- maxDeliveries, so an expired lease is counted here and removed. An SQS message that is due for its redrive gets one receive back.
--
-- queen.ack(lease_id) must not commit the effects of a message that the lease has lost. An ordered lease therefore ends. An unordered one
-- keeps its other messages, and gets a row in queen.leases, which makes that call fail.
--
-- `takes_batch` says that the caller will give up the rest of an ordered batch too. So that no consumer receives it meanwhile, it stays
-- leased for a minute, under an id with another UUID version.
--
-- The outcome is `done`, `gone` (finished or leased again), `locked`, or `behind` (an ordered cursor would skip earlier messages).
CREATE OR REPLACE FUNCTION queen.change_job(part bigint, reader int, target bigint, lease uuid, gives_up boolean, takes_batch boolean,
    OUT outcome text)
LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
    taken_lease constant uuid := overlay(lease::text PLACING '8' FROM 15);
    due timestamptz := at;
    keeps_rest boolean;
    reader_name text;
    conflates boolean;
    queue int;
    receives_max int;
    first bigint;
    c record;
    d record;
BEGIN
    outcome := 'gone';
    SELECT name, conflation, queue_id INTO reader_name, conflates, queue FROM queen.consumer_groups
    WHERE id = reader AND (NOT fenced OR queen.check_queue(queue_id));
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
        ELSE
            SELECT CASE WHEN profile ->> 'deadLetterQueue' IS NOT NULL THEN (profile ->> 'receivesMax')::int END INTO receives_max
            FROM queen.queues WHERE id = queue AND reader_name = '__QUEUE_MODE__';
            UPDATE queen.deliveries SET lease_id = NULL, is_final = false, due_at = least(due_at, at),
                started_at = least(CASE WHEN lease_id IS NULL THEN started_at ELSE due_at END, at),
                expiries = CASE WHEN d.is_live THEN expiries ELSE queen.expiries_of(expiries, lease_id) END,
                receives = least(receives - (NOT d.is_live AND queen.is_auto_ack_lease(lease_id))::int, receives_max - 1)
            WHERE ctid = d.ctid RETURNING due_at INTO due;
        END IF;
        IF EXISTS (SELECT FROM queen.deliveries WHERE lease_id = d.lease_id) THEN
            INSERT INTO queen.leases (id, partition_ids, expires_at) VALUES (d.lease_id, '{}', at) ON CONFLICT DO NOTHING;
        END IF;
        PERFORM queen.note_due(part, reader, due);
    ELSIF c.lease_expires_at > at AND (c.worker_id IN (lease, taken_lease)) IS NOT TRUE THEN
        RETURN;
    ELSIF gives_up THEN
        first := greatest(c.committed + 1, (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1));
        IF NOT conflates AND target > first + cardinality(queen.hidden_offsets(part, reader, first, target - 1)) THEN
            outcome := 'behind';
            RETURN;
        END IF;
        keeps_rest := takes_batch AND c.worker_id IN (lease, taken_lease) AND c.batch_end - target > (
            SELECT count(*) FROM (
                SELECT log_offset FROM queen.group_replays
                WHERE partition_id = part AND log_offset BETWEEN target + 1 AND c.batch_end AND queen.hides(group_name, hidden_from, reader_name)
                UNION SELECT unnest(queen.filtered_offsets(part, reader, target + 1, c.batch_end))) hidden);
        IF keeps_rest THEN
            UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end), worker_id = taken_lease,
                lease_expires_at = at + interval '1 minute', lease_acquired_at = at
            WHERE ctid = c.ctid RETURNING ctid INTO c.ctid;
        END IF;
        PERFORM queen.write_cursors(ARRAY[c.ctid], ARRAY[target], '{0}', ARRAY[keeps_rest IS NOT TRUE], '{0}');
    -- An expired lease that was partly acknowledged cannot exhaust maxDeliveries. It stays, and the next claim counts it.
    ELSIF c.worker_id IS NULL OR c.lease_expires_at > at OR c.attempt_start > c.committed AND NOT queen.is_auto_ack_lease(c.worker_id) THEN
        UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end),
            expired_ends = CASE WHEN worker_id IS NOT NULL AND lease_expires_at <= at THEN expired_ends || batch_end ELSE expired_ends END,
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL,
            paused_until = CASE WHEN NOT queen.has_crash_pause(log_consumers) THEN paused_until END
        WHERE ctid = c.ctid;
    END IF;
    outcome := 'done';
EXCEPTION WHEN lock_not_available THEN
    outcome := 'locked';
END $$;
GRANT EXECUTE ON FUNCTION queen.change_job(bigint, int, bigint, uuid, boolean, boolean) TO PUBLIC;
