-- Receives with a visibility timeout, which the SQS protocol uses (docs/adr/receipts.md).

-- Sorts the partitions into the order in which receives serve them. Of `others`, it keeps only those that can have a visible message.
CREATE OR REPLACE FUNCTION queen.receive_order(reader int, candidates bigint[], others bigint[], in_order boolean, retention int,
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
GRANT EXECUTE ON FUNCTION queen.receive_order TO PUBLIC;

-- Hides messages for a visibility timeout, for many receives at once.
CREATE OR REPLACE FUNCTION queen.receive_messages(queue int, reader int, candidates bigint[], others bigint[], reaper uuid, leases uuid[],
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
GRANT EXECUTE ON FUNCTION queen.receive_messages TO PUBLIC;
