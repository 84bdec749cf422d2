-- Pops of unordered queues.

-- Leases due and new messages of an unordered queue to many pops of one group.
CREATE OR REPLACE FUNCTION queen.take_messages(queue int, reader int, partitions bigint[], reaper uuid,
    leases uuid[], seconds float8[], wanted int[], widths int[], shares int[], is_empty boolean[])
RETURNS TABLE (kind text, partition bigint, partition_name text, pop int, first bigint, last bigint, attempt int, wait float8)
LANGUAGE plpgsql AS $$
DECLARE
    pops constant int := cardinality(leases);
    options record;
    c record;
    p record;
    d record;
    at timestamptz;
    due timestamptz;
    horizon timestamptz;
    visible_at timestamptz;
    handed bigint;
    visible bigint;
    floor bigint;
    demand bigint;
    got int[];
    owners int[];
    final_pops int[] := '{}';
    amount int;
    postponed int;
    is_suspect boolean;
    is_last_chance boolean;
    prefers_new boolean;
    holds_lock boolean := false;
BEGIN
    -- The change back to `ordered: true` holds this lock from its search for deliveries until it commits.
    IF NOT pg_try_advisory_xact_lock_shared(1380404567, queue) THEN
        kind := 'visited';
        wait := 0.02;
        FOREACH partition IN ARRAY partitions LOOP
            RETURN NEXT;
        END LOOP;
        RETURN;
    END IF;
    SELECT q.max_deliveries, q.delayed_processing INTO options
    FROM queen.consumer_groups g, LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE g.id = reader AND g.queue_id + 0 = queue AND NOT q.ordered AND (NOT g.fenced OR queen.check_queue(queue))
        AND set_config('lock_timeout', '500ms', true) <> '';
    IF NOT FOUND THEN
        kind := 'stale';
        RETURN NEXT;
        RETURN;
    END IF;
    FOREACH partition IN ARRAY partitions LOOP
        demand := 0;
        FOR n IN 1..pops LOOP
            demand := demand + wanted[n];
        END LOOP;
        EXIT WHEN demand = 0;
        kind := 'visited';
        last := 0;
        wait := NULL;

        SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
        -- Waiting cannot deadlock while no other cursor is locked. An application may lock an ordered lease for a long time.
        IF NOT FOUND AND NOT holds_lock THEN
            SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
                AND worker_id IS NULL ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        END IF;
        holds_lock := holds_lock OR FOUND;
        at := clock_timestamp();
        SELECT name, queue_id, last_offset, log_start INTO p FROM queen.log_partitions WHERE id BETWEEN partition AND partition
        ORDER BY id DESC LIMIT 1;
        IF p.queue_id IS DISTINCT FROM queue OR c.ctid IS NULL OR c.worker_id IS NOT NULL AND c.lease_expires_at > at THEN
            IF p.queue_id = queue THEN
                PERFORM FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
                ORDER BY group_id DESC LIMIT 1;
                kind := CASE WHEN FOUND THEN 'visited' ELSE 'no_cursor' END;
                wait := coalesce(date_part('epoch', c.lease_expires_at - at), 0.02);
            END IF;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := p.name;
        handed := greatest(c.handed_out, c.committed, p.log_start - 1);
        due := c.next_due;
        got := array_fill(0, ARRAY[pops]);

        -- Messages that were delivered while the queue was ordered keep their counts, and the first one its retry delay.
        IF c.handed_out IS NULL AND c.attempt_end > handed THEN
            INSERT INTO queen.deliveries (partition_id, group_id, log_offset, started_at, due_at, receives, failures)
            SELECT partition, reader, o, at, greatest(at, CASE WHEN o = c.committed + 1 THEN c.not_before END), coalesce(c.attempts, 1),
                   CASE WHEN o = c.committed + 1 THEN c.batch_retry_count ELSE 0 END
            FROM generate_series(handed + 1, least(c.attempt_end, p.last_offset, handed + 10000)) o;
            handed := least(c.attempt_end, p.last_offset, handed + 10000);
            due := at;
        END IF;

        IF due <= at THEN
            -- Retention may have deleted many more messages than the loop below reads.
            IF c.committed + 1 < p.log_start THEN
                DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
                    SELECT ctid FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > c.committed
                        AND log_offset < p.log_start AND coalesce(due_at, at) <= at LIMIT 10000 FOR UPDATE SKIP LOCKED));
            END IF;
            postponed := 0;
            -- Messages that keep coming back must not starve new ones, which therefore go first in half of the calls.
            prefers_new := handed < p.last_offset AND random() < 0.5;
            FOR d IN
                SELECT *, count(*) OVER () AS total FROM (
                    SELECT ctid AS address, log_offset, due_at, receives, is_final,
                           least(expiries + (lease_id IS NOT NULL)::int, 1000) AS expiries
                    FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN due AND at
                    ORDER BY due_at LIMIT least(demand, 10000) + 16 FOR UPDATE SKIP LOCKED) due_rows
                ORDER BY due_at, log_offset
            LOOP
                IF d.log_offset < p.log_start THEN
                    DELETE FROM queen.deliveries WHERE ctid = d.address;
                    CONTINUE;
                ELSIF d.is_final AND options.max_deliveries BETWEEN 1 AND d.expiries THEN
                    UPDATE queen.deliveries SET lease_id = reaper, started_at = at, due_at = at + interval '10 seconds'
                    WHERE ctid = d.address;
                    kind := 'exhausted';
                    RETURN NEXT;
                    CONTINUE;
                END IF;
                CONTINUE WHEN prefers_new AND d.receives > 4;
                -- The last two deliveries are made alone, so that a crash of the consumer counts against no other message.
                is_suspect := options.max_deliveries > 0 AND d.expiries >= greatest(options.max_deliveries - 2, 1);
                is_last_chance := is_suspect AND d.expiries >= options.max_deliveries - 1;
                pop := NULL;
                FOR n IN 1..pops LOOP
                    IF wanted[n] > 0 AND got[n] * shares[n] < d.total + p.last_offset - handed AND (is_empty[n] OR NOT is_suspect) THEN
                        pop := n;
                        EXIT;
                    END IF;
                END LOOP;
                CONTINUE WHEN pop IS NULL;
                -- One process may run many pops, so a group has only one last chance at a time.
                IF is_last_chance THEN
                    amount := (NOT pg_try_advisory_xact_lock(1380404565, reader))::int;
                    IF amount > 0 OR EXISTS (SELECT FROM queen.deliveries WHERE group_id = reader AND is_final AND expiries > 0
                                             AND lease_id <> reaper AND coalesce(due_at, at) > at) THEN
                        postponed := postponed + 1;
                        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, expiries = d.expiries, started_at = at,
                            due_at = at + postponed * interval '100 milliseconds' WHERE ctid = d.address;
                        CONTINUE;
                    END IF;
                END IF;
                attempt := least(d.receives + 1, 2e9);
                UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
                    receives = attempt, expiries = d.expiries, is_final = is_last_chance WHERE ctid = d.address;
                wanted[pop] := CASE WHEN is_suspect THEN 0 ELSE wanted[pop] - 1 END;
                got[pop] := got[pop] + 1;
                is_empty[pop] := false;
                kind := CASE WHEN is_suspect THEN 'alone' ELSE 'leased' END;
                first := d.log_offset;
                last := d.log_offset;
                RETURN NEXT;
            END LOOP;
            -- Finished messages leave dead index entries up to one lease duration ahead, so a busy cursor looks only a second
            -- ahead. A quiet one looks further each time.
            horizon := at + greatest(at - c.handed_at, interval '1 second');
            due := coalesce((SELECT due_at FROM queen.deliveries WHERE group_id = reader AND partition_id = partition
                             AND due_at BETWEEN due AND horizon ORDER BY due_at LIMIT 1), horizon);
        END IF;

        visible := p.last_offset;
        visible_at := NULL;
        IF options.delayed_processing > 0 AND handed < visible THEN
            -- A commit time in the future comes from a wrong clock, and holds nothing back.
            SELECT greatest(base_offset - 1, handed) AS visible, created_at INTO d FROM queen.log_segments
            WHERE partition_id = partition AND base_offset <= handed + demand + 1
                AND base_offset >= (SELECT max(base_offset) FROM queen.log_segments WHERE partition_id = partition AND base_offset <= handed + 1)
                AND created_at BETWEEN at - make_interval(secs => options.delayed_processing)
                    AND at + make_interval(secs => greatest(options.delayed_processing, 10))
            ORDER BY base_offset LIMIT 1;
            visible := least(d.visible, visible);
            visible_at := d.created_at + make_interval(secs => options.delayed_processing);
        END IF;

        floor := coalesce(queen.finished_to(partition, reader, c.committed, CASE WHEN due IS NOT NULL THEN handed END), handed);
        IF floor = handed THEN
            due := NULL;
        END IF;
        owners := '{}';
        attempt := 1;
        last := handed;
        FOR n IN 1..pops LOOP
            amount := least(wanted[n], visible - last, (visible - handed + shares[n] - 1) / shares[n]);
            IF amount > 0 THEN
                pop := n;
                first := last + 1;
                last := last + amount;
                kind := 'leased';
                -- With a limit of 1, the first delivery is the last if the pop gets no other message.
                IF options.max_deliveries = 1 AND amount = 1 AND is_empty[n] THEN
                    kind := 'alone';
                    wanted[n] := 1;
                    final_pops := final_pops || n;
                END IF;
                RETURN NEXT;
                owners := owners || array_fill(n, ARRAY[amount]);
                wanted[n] := wanted[n] - amount;
                is_empty[n] := false;
                due := least(due, at + make_interval(secs => seconds[n]));
            END IF;
            IF amount > 0 OR got[n] > 0 THEN
                widths[n] := widths[n] - 1;
                wanted[n] := CASE WHEN widths[n] > 0 THEN wanted[n] ELSE 0 END;
            END IF;
        END LOOP;
        IF last > handed THEN
            INSERT INTO queen.deliveries (partition_id, group_id, log_offset, lease_id, started_at, due_at, is_final)
            SELECT partition, reader, handed + nth, leases[n], at, at + make_interval(secs => seconds[n]), n = ANY (final_pops)
            FROM unnest(owners) WITH ORDINALITY AS o (n, nth);
        END IF;
        IF last > handed OR floor > c.committed OR due IS DISTINCT FROM c.next_due THEN
            UPDATE queen.log_consumers SET committed = floor, total_consumed = total_consumed + (floor - committed), next_due = due,
                handed_out = nullif(last, floor),
                handed_at = CASE WHEN last > handed THEN at WHEN last > floor THEN coalesce(handed_at, at) END,
                worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, batch_retry_count = 0,
                attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL
            WHERE ctid = c.ctid;
        END IF;

        kind := 'visited';
        last := greatest(visible - last, 0);
        wait := date_part('epoch', least(due, visible_at) - at);
        IF due <= at THEN
            -- A due row that an application has locked cannot be delivered, and must not cause a busy loop.
            PERFORM FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN due AND at
            ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED;
            last := last + FOUND::int;
            wait := 0.25;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.take_messages TO PUBLIC;
