-- Changes messages that SQS clients have received.

-- Deletes received messages, or hides them for `seconds` if that is not NULL. Returns the entries that had no effect. It skips locked rows,
-- because an application that calls queen.ack can hold one for long.
--
-- A crash or failover can undo a receive, and even give the offset to another message. Such a receipt is older than the row's `first_at`.
CREATE OR REPLACE FUNCTION queen.change_received(reader int, in_order boolean, partitions bigint[], offsets bigint[], leases uuid[],
    received timestamptz[], seconds int[])
RETURNS TABLE (entry int, outcome text) LANGUAGE plpgsql AS $$
DECLARE
    at timestamptz := clock_timestamp();
    due timestamptz;
    deleted int[];
    retention int;
    has_slots boolean;
    stored timestamptz;
    last_locked int;
    d record;
BEGIN
    PERFORM FROM queen.consumer_groups WHERE id = reader AND (NOT fenced OR queen.check_queue(queue_id))
        AND set_config('lock_timeout', '500ms', true) <> '';
    WITH named AS MATERIALIZED (
        SELECT n, (SELECT ctid FROM queen.deliveries WHERE partition_id = partitions[n] AND group_id = reader AND log_offset = offsets[n]
                       AND coalesce(lease_id = leases[n] AND due_at > at AND (xmax = '0' OR xmax = xmin), false) LIMIT 1) AS address
        FROM generate_series(1, cardinality(partitions)) n WHERE seconds[n] IS NULL),
    gone AS (DELETE FROM queen.deliveries r USING named WHERE r.ctid = address AND coalesce(r.lease_id = leases[n], false) RETURNING n)
    SELECT array_agg(n) INTO deleted FROM gone;
    IF cardinality(deleted) = cardinality(partitions) THEN
        RETURN;
    END IF;

    SELECT CASE WHEN retention_enabled THEN retention_seconds END, max_concurrency_per_partition > 0 INTO retention, has_slots
    FROM queen.queues WHERE id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader);
    FOR entry IN
        SELECT n FROM generate_series(1, cardinality(partitions)) n WHERE n <> ALL (coalesce(deleted, '{}')) ORDER BY partitions[n], offsets[n], n
    LOOP
        SELECT ctid, * INTO d FROM queen.deliveries WHERE partition_id = partitions[entry] AND group_id = reader AND log_offset = offsets[entry]
        LIMIT 1 FOR UPDATE SKIP LOCKED;
        at := clock_timestamp();
        due := at + make_interval(secs => seconds[entry]);
        stored := queen.stored_at(partitions[entry], offsets[entry]);
        outcome := NULL;
        IF (partitions[entry], offsets[entry]) = (partitions[last_locked], offsets[last_locked]) THEN
            -- The changes of one message must keep their order.
            outcome := 'locked';
        ELSIF NOT FOUND AND EXISTS (SELECT FROM queen.deliveries WHERE partition_id = partitions[entry] AND group_id = reader
                                    AND log_offset = offsets[entry]) THEN
            outcome := 'locked';
            last_locked := entry;
        ELSIF NOT FOUND AND in_order AND EXISTS (SELECT FROM unnest(deleted) n WHERE n > entry AND leases[n] <> leases[entry]
                                                 AND (partitions[n], offsets[n]) = (partitions[entry], offsets[entry])) THEN
            -- In request order, this outdated receipt comes before the entry that has deleted the message.
            outcome := 'expired';
        ELSIF NOT FOUND THEN
            PERFORM FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN partitions[entry] AND partitions[entry] ORDER BY id DESC LIMIT 1) p
            WHERE p.queue_id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader)
                AND offsets[entry] > greatest(p.log_start - 1, (SELECT greatest(handed_out, committed) FROM queen.log_consumers
                    WHERE partition_id = p.id AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1));
            outcome := CASE WHEN FOUND THEN 'expired' ELSE 'gone' END;
        ELSIF stored IS NULL OR retention > 0 AND stored <= at - make_interval(secs => retention)
            AND queen.last_expired(partitions[entry], offsets[entry] - 1, offsets[entry], at, retention) = offsets[entry] THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
            outcome := CASE WHEN due IS NOT NULL THEN 'gone' END;
        ELSIF coalesce(d.first_at, d.started_at) > received[entry]
            OR in_order AND (d.lease_id IS DISTINCT FROM leases[entry] OR d.due_at <= at)
            -- A message that has become visible has lost its slot, and needs a receive to get another.
            OR has_slots AND due > at AND (d.lease_id IS NULL OR d.due_at <= at) THEN
            outcome := 'expired';
        ELSIF due IS NULL THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
        ELSIF due > received[entry] + interval '12 hours' THEN
            outcome := 'too_long';
        ELSE
            UPDATE queen.deliveries SET lease_id = coalesce(lease_id, leases[entry]), started_at = at, due_at = due WHERE ctid = d.ctid;
            -- A new lease can change the row's class in queen.due_class.
            IF due < d.due_at OR d.lease_id IS NULL THEN
                PERFORM queen.note_due(d.partition_id, reader, due);
            END IF;
        END IF;
        IF outcome IS NOT NULL THEN
            RETURN NEXT;
        END IF;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.change_received TO PUBLIC;
