-- An operator's changes to messages that are running or wait for a retry.

-- Makes a message due now, or finishes it if `gives_up` is set. `lease` is the lease that the caller has seen on it.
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
    keeps_rest boolean;
    reader_name text;
    conflates boolean;
    first bigint;
    c record;
    d record;
BEGIN
    outcome := 'gone';
    SELECT name, conflation INTO reader_name, conflates FROM queen.consumer_groups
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
        ELSIF d.lease_id IS NULL THEN
            UPDATE queen.deliveries SET started_at = least(started_at, at), due_at = least(due_at, at) WHERE ctid = d.ctid;
        ELSIF d.is_live THEN
            UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = at, due_at = at WHERE ctid = d.ctid;
        END IF;
        IF EXISTS (SELECT FROM queen.deliveries WHERE lease_id = d.lease_id) THEN
            INSERT INTO queen.leases (id, partition_ids, expires_at) VALUES (d.lease_id, '{}', at) ON CONFLICT DO NOTHING;
        END IF;
        PERFORM queen.note_due(part, reader, at);
    ELSIF c.lease_expires_at > at AND (c.worker_id IN (lease, taken_lease)) IS NOT TRUE THEN
        RETURN;
    ELSIF gives_up THEN
        first := greatest(c.committed + 1, (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1));
        IF NOT conflates AND target > first + cardinality(queen.hidden_offsets(part, reader, first, target - 1)) THEN
            outcome := 'behind';
            RETURN;
        END IF;
        keeps_rest := takes_batch AND c.worker_id IN (lease, taken_lease) AND c.batch_end - target > (
            SELECT count(*) FROM queen.group_replays
            WHERE partition_id = part AND log_offset BETWEEN target + 1 AND c.batch_end AND group_name <> reader_name);
        UPDATE queen.log_consumers SET committed = target, total_consumed = total_consumed + (target - committed), batch_retry_count = 0,
            attempts = CASE WHEN attempt_end > target THEN attempts END, attempt_start = CASE WHEN attempt_end > target THEN attempt_start END,
            attempt_end = CASE WHEN attempt_end > target THEN attempt_end END, last_error = NULL,
            released_end = greatest(released_end, batch_end),
            batch_end = CASE WHEN keeps_rest THEN batch_end END, worker_id = CASE WHEN keeps_rest THEN taken_lease END,
            lease_expires_at = CASE WHEN keeps_rest THEN at + interval '1 minute' END,
            lease_acquired_at = CASE WHEN keeps_rest THEN at END, not_before = NULL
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
GRANT EXECUTE ON FUNCTION queen.change_job(bigint, int, bigint, uuid, boolean, boolean) TO PUBLIC;

-- The form that brokers of release 0.5 call. The arrays list the cursors that may have something to deliver.
CREATE OR REPLACE FUNCTION queen.change_job(part bigint, reader int, target bigint, lease uuid, gives_up boolean,
    OUT outcome text, OUT partitions bigint[], OUT groups int[])
LANGUAGE plpgsql AS $$
BEGIN
    outcome := queen.change_job(part, reader, target, lease, gives_up, false);
    partitions := ARRAY[part];
    groups := ARRAY[reader];
END $$;
GRANT EXECUTE ON FUNCTION queen.change_job(bigint, int, bigint, uuid, boolean) TO PUBLIC;
