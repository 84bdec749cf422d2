-- Receives with a visibility timeout, which the SQS protocol uses (docs/adr/receipts.md).
ALTER TABLE queen.deliveries ADD COLUMN first_at timestamptz;

CREATE TABLE queen.send_keys (
    partition_id bigint NOT NULL,
    log_offset   bigint NOT NULL,
    sent_at      timestamptz NOT NULL,
    message_id   uuid NOT NULL,
    queue_id     int NOT NULL,
    key_hash     uuid NOT NULL,
    PRIMARY KEY (partition_id, log_offset)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.1);
CREATE INDEX send_keys_by_key ON queen.send_keys (queue_id, key_hash);
CREATE INDEX send_keys_by_time ON queen.send_keys (sent_at);

CREATE FUNCTION queen.stored_at(partition bigint, log_offset bigint) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT created_at FROM queen.log_segments WHERE partition_id = partition AND base_offset <= log_offset
            ORDER BY base_offset DESC LIMIT 1);
END $$;

-- The last offset after `low` and up to `high` whose message is at least `seconds` old, or else `low`.
CREATE FUNCTION queen.last_older_than(partition bigint, low bigint, high bigint, at timestamptz, seconds int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
    -- Usually even the first message is too young.
    probe bigint := low + 1;
BEGIN
    WHILE low < high LOOP
        IF queen.stored_at(partition, probe) > at - make_interval(secs => seconds) THEN
            high := probe - 1;
        ELSE
            low := probe;
        END IF;
        probe := (low + high + 1) / 2;
    END LOOP;
    RETURN low;
END $$;

-- The last offset whose `delayedProcessing` has ended. A commit time in the future comes from a wrong clock, and holds nothing back.
CREATE FUNCTION queen.last_undelayed(partition bigint, low bigint, high bigint, at timestamptz, delay int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF delay <= 0 OR low >= high THEN
        RETURN greatest(low, high);
    END IF;
    low := queen.last_older_than(partition, low, high, at, delay);
    RETURN CASE WHEN queen.stored_at(partition, low + 1) > at + make_interval(secs => greatest(delay, 10)) THEN high ELSE low END;
END $$;

-- Sorts the partitions into the order in which they are served. Of `others`, it keeps only those that can have a visible message.
CREATE FUNCTION queen.receive_order(reader int, candidates bigint[], others bigint[], in_order boolean, retention int,
    OUT partitions bigint[], OUT without_cursor bigint[])
LANGUAGE plpgsql STABLE AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
BEGIN
    SELECT coalesce(array_agg(id ORDER BY greatest(served_at, arrived_at), arrived_at, id), '{}'),
           coalesce(array_agg(id) FILTER (WHERE committed IS NULL), '{}')
    INTO partitions, without_cursor FROM (
        SELECT u.id, c.committed, CASE WHEN in_order AND c.handed_at <= at THEN c.handed_at END AS served_at,
               least(at, coalesce((SELECT sent_at FROM queen.send_keys WHERE partition_id = u.id AND log_offset = oldest.log_offset),
                                  queen.stored_at(u.id, oldest.log_offset))) AS arrived_at
        FROM (SELECT unnest(candidates) UNION SELECT unnest(others)) u (id)
        LEFT JOIN LATERAL (SELECT last_offset, log_start FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id
                           ORDER BY id DESC LIMIT 1) p ON true
        LEFT JOIN LATERAL (SELECT committed, handed_out, handed_at, next_due FROM queen.log_consumers
                           WHERE partition_id = u.id AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) c ON true
        LEFT JOIN LATERAL (SELECT log_offset, due_at FROM queen.deliveries WHERE (in_order AND c.handed_out IS NOT NULL OR c.next_due <= at)
                               AND partition_id = u.id AND group_id = reader AND log_offset > greatest(c.committed, p.log_start - 1)
                           ORDER BY log_offset LIMIT 1) head ON true,
        LATERAL (SELECT coalesce(head.log_offset, greatest(c.handed_out + 1, c.committed + 1, p.log_start)) AS log_offset) oldest
        WHERE u.id = ANY (candidates) OR oldest.log_offset <= p.last_offset AND (NOT in_order OR coalesce(head.due_at <= at, true)
            OR queen.stored_at(u.id, head.log_offset) <= at - make_interval(secs => retention))
        OFFSET 0) waiting;
END $$;

-- Like queen.take_messages, with these differences:
--   - `others` are further partitions of the queue, about which the broker may not have been notified yet.
--   - The oldest visible message goes first, and expired messages are skipped.
--   - With `in_order`, a partition yields nothing after its first hidden message.
--   - If the queue `target` exists, messages that were received `receives_max` times are leased to `reaper`. Their kind is `redrive`.
--   - With `needs_cursors`, nothing is leased if a cursor is missing, because that partition could be the first in order.
--   - With `checks_timers`, a row of the kind `timer_due` says that a delayed message is about to be stored.
CREATE FUNCTION queen.receive_messages(queue int, reader int, candidates bigint[], others bigint[], reaper uuid, leases uuid[],
    seconds float8[], wanted int[], in_order boolean, target int, receives_max int, needs_cursors boolean, checks_timers boolean)
RETURNS TABLE (kind text, partition bigint, partition_name text, pop int, first bigint, last bigint, attempt int, wait float8,
    first_received timestamptz, at timestamptz)
LANGUAGE plpgsql AS $$
DECLARE
    pops constant int := cardinality(leases);
    partitions bigint[] := candidates;
    without_cursor bigint[];
    options record;
    c record;
    p record;
    d record;
    due timestamptz;
    horizon timestamptz;
    blocked_until timestamptz;
    served_at timestamptz;
    expired bigint;
    handed bigint;
    visible bigint;
    floor bigint;
    owners int[];
    amount int;
    redrives_left int := 100;
    -- The last pop that may take from the current partition.
    last_pop int;
    has_yielded boolean;
    has_more_due boolean;
    holds_lock boolean := false;
BEGIN
    SELECT q.tenant, q.name, q.delayed_processing AS delay,
           CASE WHEN q.retention_enabled AND q.retention_seconds > 0 THEN q.retention_seconds END AS retention INTO options
    FROM queen.consumer_groups g, LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE g.id = reader AND g.queue_id + 0 = queue AND NOT q.ordered AND (NOT g.fenced OR queen.check_queue(queue))
        AND set_config('lock_timeout', '500ms', true) <> '';
    IF NOT FOUND THEN
        kind := 'stale';
        RETURN NEXT;
        RETURN;
    END IF;
    IF checks_timers THEN
        PERFORM FROM (SELECT t.tenant, t.queue FROM queen.timers t WHERE fire_at BETWEEN now() - interval '2 seconds' AND now()
                      ORDER BY fire_at DESC LIMIT 100) t WHERE t.tenant = options.tenant AND t.queue = options.name;
        IF FOUND THEN
            kind := 'timer_due';
            RETURN NEXT;
        END IF;
    END IF;
    IF cardinality(candidates) > 1 OR NOT others <@ candidates THEN
        SELECT * INTO partitions, without_cursor FROM queen.receive_order(reader, candidates, others, in_order, options.retention);
        IF needs_cursors AND without_cursor <> '{}' THEN
            kind := 'no_cursor';
            FOREACH partition IN ARRAY without_cursor LOOP
                RETURN NEXT;
            END LOOP;
            RETURN;
        END IF;
    END IF;

    pop := 1;
    FOREACH partition IN ARRAY partitions LOOP
        EXIT WHEN pop > pops;
        SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
        -- Waiting cannot deadlock while no other cursor is locked.
        IF NOT FOUND AND NOT holds_lock THEN
            SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
                AND worker_id IS NULL ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        END IF;
        holds_lock := holds_lock OR FOUND;
        at := clock_timestamp();
        SELECT name, queue_id, last_offset, log_start INTO p FROM queen.log_partitions WHERE id BETWEEN partition AND partition
        ORDER BY id DESC LIMIT 1;
        IF p.queue_id IS DISTINCT FROM queue OR c.ctid IS NULL OR c.worker_id IS NOT NULL AND c.lease_expires_at > at THEN
            SELECT worker_id INTO d FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
            ORDER BY group_id DESC LIMIT 1;
            kind := CASE WHEN NOT FOUND AND p.queue_id = queue THEN 'no_cursor' ELSE 'visited' END;
            last := (FOUND AND d.worker_id IS NULL)::int;
            wait := CASE WHEN FOUND THEN 0.25 END;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := p.name;
        handed := greatest(c.handed_out, c.committed, p.log_start - 1);
        floor := coalesce(queen.finished_to(partition, reader, c.committed, c.handed_out), handed);
        expired := greatest(floor, p.log_start - 1);
        IF options.retention > 0 THEN
            expired := queen.last_older_than(partition, expired, p.last_offset, at, options.retention);
        END IF;
        IF expired > floor THEN
            DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.deliveries WHERE partition_id = partition
                AND group_id = reader AND log_offset > floor AND log_offset <= expired LIMIT 10000 FOR UPDATE SKIP LOCKED));
            handed := greatest(handed, expired);
            floor := queen.finished_to(partition, reader, floor, handed);
        END IF;

        due := CASE WHEN floor < handed THEN c.next_due END;
        last_pop := CASE WHEN in_order THEN pop ELSE pops END;
        blocked_until := NULL;
        has_yielded := false;
        has_more_due := false;
        IF due <= at OR in_order AND floor < handed THEN
            FOR d IN
                (SELECT ctid AS address, xmin AS version, * FROM queen.deliveries WHERE in_order
                     AND partition_id = partition AND group_id = reader AND log_offset > expired ORDER BY log_offset LIMIT 1000)
                UNION ALL
                (SELECT ctid, xmin, * FROM queen.deliveries WHERE NOT in_order AND group_id = reader AND partition_id = partition
                     AND due_at BETWEEN due AND at AND log_offset + 0 > expired ORDER BY due_at LIMIT 1000)
                ORDER BY log_offset
            LOOP
                has_more_due := d.due_at <= at AND (pop > last_pop OR redrives_left = 0);
                EXIT WHEN has_more_due;
                PERFORM FROM queen.deliveries WHERE ctid = d.address AND xmin = d.version AND d.due_at <= at FOR UPDATE SKIP LOCKED;
                IF NOT FOUND THEN
                    CONTINUE WHEN NOT in_order;
                    blocked_until := d.due_at;
                    EXIT;
                END IF;
                first := d.log_offset;
                last := d.log_offset;
                first_received := least(coalesce(d.first_at, d.started_at), at);
                IF d.receives >= receives_max AND EXISTS (SELECT FROM queen.queues WHERE id = target) THEN
                    UPDATE queen.deliveries SET lease_id = reaper, started_at = at, due_at = at + interval '10 seconds' WHERE ctid = d.address;
                    kind := 'redrive';
                    attempt := d.receives;
                    redrives_left := redrives_left - 1;
                    RETURN NEXT;
                    CONTINUE;
                END IF;
                attempt := least(d.receives + 1, 2e9);
                UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
                    first_at = first_received, receives = attempt, is_final = false WHERE ctid = d.address;
                kind := 'leased';
                RETURN NEXT;
                has_yielded := true;
                wanted[pop] := wanted[pop] - 1;
                pop := pop + (wanted[pop] = 0)::int;
            END LOOP;
        END IF;
        IF due <= at THEN
            -- The horizon limits the dead index entries that are read, as in queen.take_messages.
            horizon := at + greatest(at - c.handed_at, interval '1 second');
            due := coalesce((SELECT due_at FROM queen.deliveries WHERE group_id = reader AND partition_id = partition
                             AND due_at BETWEEN due AND horizon ORDER BY due_at LIMIT 1), horizon);
        END IF;

        visible := queen.last_undelayed(partition, handed, p.last_offset, at, options.delay);
        kind := 'leased';
        attempt := 1;
        first_received := at;
        last := handed;
        owners := '{}';
        WHILE pop <= last_pop AND last < visible AND blocked_until IS NULL AND NOT has_more_due LOOP
            amount := least(wanted[pop], visible - last);
            first := last + 1;
            last := last + amount;
            RETURN NEXT;
            has_yielded := true;
            owners := owners || array_fill(pop, ARRAY[amount]);
            due := least(due, at + make_interval(secs => seconds[pop]));
            wanted[pop] := wanted[pop] - amount;
            pop := pop + (wanted[pop] = 0)::int;
        END LOOP;
        IF last > handed THEN
            INSERT INTO queen.deliveries (partition_id, group_id, log_offset, lease_id, first_at, started_at, due_at)
            SELECT partition, reader, handed + nth, leases[n], at, at, at + make_interval(secs => seconds[n])
            FROM unnest(owners) WITH ORDINALITY AS o (n, nth);
        END IF;
        -- Partitions that are served together tie in queen.receive_order.
        served_at := coalesce(served_at, at);
        IF has_yielded OR floor > c.committed OR last > c.handed_out OR due IS DISTINCT FROM c.next_due THEN
            UPDATE queen.log_consumers SET committed = floor, total_consumed = total_consumed + (floor - committed), next_due = due,
                handed_out = nullif(last, floor), handed_at = CASE WHEN has_yielded THEN served_at ELSE handed_at END,
                worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, batch_retry_count = 0,
                attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL
            WHERE ctid = c.ctid;
        END IF;

        IF in_order AND has_yielded THEN
            blocked_until := at + make_interval(secs => seconds[last_pop]);
        ELSIF visible < p.last_offset THEN
            due := least(due, queen.stored_at(partition, visible + 1) + make_interval(secs => options.delay));
        END IF;
        kind := 'visited';
        last := CASE WHEN blocked_until IS NULL THEN visible - last + has_more_due::int ELSE 0 END;
        wait := date_part('epoch', coalesce(blocked_until, due) - at);
        -- A due row that another transaction has locked must not cause a busy loop.
        IF wait <= 0 AND NOT has_yielded THEN
            wait := 0.05;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Deletes received messages, or hides them for `seconds` if that is not NULL. Returns the entries that had no effect.
-- It skips locked rows, because an application that calls queen.ack can hold one for long.
--
-- A crash or failover can undo a receive, and even give the offset to another message. Such a receipt is older than the row's `first_at`.
CREATE FUNCTION queen.change_received(reader int, in_order boolean, partitions bigint[], offsets bigint[], leases uuid[],
    received timestamptz[], seconds int[])
RETURNS TABLE (entry int, outcome text) LANGUAGE plpgsql AS $$
DECLARE
    at timestamptz := clock_timestamp();
    due timestamptz;
    deleted int[];
    retention int;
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

    SELECT retention_seconds INTO retention FROM queen.queues
    WHERE id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader) AND retention_enabled IS TRUE;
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
        ELSIF stored IS NULL OR retention > 0 AND stored <= at - make_interval(secs => retention) THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
            outcome := CASE WHEN due IS NOT NULL THEN 'gone' END;
        ELSIF coalesce(d.first_at, d.started_at) > received[entry]
            OR in_order AND (d.lease_id IS DISTINCT FROM leases[entry] OR d.due_at <= at) THEN
            outcome := 'expired';
        ELSIF due IS NULL THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
        ELSIF due > received[entry] + interval '12 hours' THEN
            outcome := 'too_long';
        ELSE
            UPDATE queen.deliveries SET lease_id = coalesce(lease_id, leases[entry]), started_at = at, due_at = due WHERE ctid = d.ctid;
            IF due < d.due_at THEN
                PERFORM queen.note_due(d.partition_id, reader, due);
            END IF;
        END IF;
        IF outcome IS NOT NULL THEN
            RETURN NEXT;
        END IF;
    END LOOP;
END $$;

GRANT EXECUTE ON FUNCTION queen.stored_at, queen.last_older_than, queen.last_undelayed, queen.receive_order, queen.receive_messages,
    queen.change_received TO PUBLIC;
