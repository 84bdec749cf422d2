-- Pops of unordered queues. take_messages is followed by its own steps, and leasing.sql has those that it shares with receives.

-- Leases due and new messages of an unordered queue to many pops of one group.
--
-- The arrays from `leases` on have one element per pop. A pop takes at most `wanted` messages from `widths` partitions, and at most
-- one in `shares` of a partition's backlog. Messages that have reached maxDeliveries are leased to `reaper`.
--
-- Each result row has one of these kinds:
--   leased, alone   Pop number `pop` has leased the offsets from `first` to `last`. After `alone`, it must take nothing else.
--   exhausted       `reaper` has leased a message.
--   visited         At least `last` more messages can be delivered now, and others perhaps after `wait` seconds.
--   no_cursor       The group has no cursor in the partition.
--   stale           The group does not exist on this queue, or the queue is ordered.
CREATE OR REPLACE FUNCTION queen.take_messages(queue int, reader int, partitions bigint[], reaper uuid, leases uuid[], seconds float8[],
    wanted int[], widths int[], shares int[], is_empty boolean[])
RETURNS TABLE (kind text, partition bigint, partition_name text, pop int, first bigint, last bigint, attempt int, wait float8)
LANGUAGE plpgsql AS $$
DECLARE
    pops constant int := cardinality(leases);
    options record;
    visit record;
    holds_lock boolean := false;
    demand bigint;
    -- All messages of the partition up to these offsets are finished, have been delivered, and may be delivered.
    finished bigint;
    delivered bigint;
    visible bigint;
    due timestamptz;
    visible_at timestamptz;
    redelivered_to int[];
    owners int[];
    final_pops int[] := '{}';
    amount int;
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
    options := queen.begin_leasing(queue, reader);
    IF options.tenant IS NULL THEN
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

        visit := queen.visit_partition(partition, reader, NOT holds_lock);
        holds_lock := holds_lock OR visit.address IS NOT NULL;
        IF visit.queue_id IS DISTINCT FROM queue OR visit.address IS NULL OR visit.leased_until > visit.at THEN
            kind := 'visited';
            last := 0;
            wait := NULL;
            IF visit.queue_id = queue THEN
                kind := CASE WHEN queen.has_ordered_lease(partition, reader) IS NULL THEN 'no_cursor' ELSE 'visited' END;
                wait := coalesce(date_part('epoch', visit.leased_until - visit.at), 0.02);
            END IF;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := visit.partition_name;
        delivered := greatest(visit.handed_out, visit.committed, visit.log_start - 1);
        due := visit.next_due;
        IF visit.handed_out IS NULL AND visit.attempt_end > delivered THEN
            delivered := queen.adopt_ordered_batch(partition, reader, visit, delivered);
            due := visit.at;
        END IF;

        -- First the messages whose lease or retry delay has ended.
        redelivered_to := NULL;
        IF due <= visit.at THEN
            FOR kind, pop, first, attempt IN
                SELECT * FROM queen.take_due(partition, reader, visit, due, visit.last_offset - delivered, demand, options.deliveries_max,
                                             reaper, leases, seconds, wanted, shares, is_empty)
            LOOP
                last := first;
                RETURN NEXT;
                CONTINUE WHEN kind = 'exhausted';
                wanted[pop] := CASE WHEN kind = 'alone' THEN 0 ELSE wanted[pop] - 1 END;
                is_empty[pop] := false;
                redelivered_to := redelivered_to || pop;
            END LOOP;
            due := queen.find_next_due(partition, reader, due, visit.at, visit.handed_at);
        END IF;
        finished := coalesce(queen.finished_to(partition, reader, visit.committed, CASE WHEN due IS NOT NULL THEN delivered END), delivered);
        IF finished = delivered THEN
            due := NULL;
        END IF;

        -- Then new messages.
        visible := visit.last_offset;
        visible_at := NULL;
        IF options.delay > 0 AND delivered < visible THEN
            SELECT * INTO visible, visible_at FROM queen.first_delayed(partition, delivered, demand, visit.at, options.delay);
            visible := least(visible, visit.last_offset);
        END IF;
        owners := '{}';
        attempt := 1;
        last := delivered;
        FOR n IN 1..pops LOOP
            amount := least(wanted[n], visible - last, (visible - delivered + shares[n] - 1) / shares[n]);
            IF amount > 0 THEN
                pop := n;
                first := last + 1;
                last := last + amount;
                kind := 'leased';
                -- With a limit of 1, the first delivery is the last if the pop gets no other message.
                IF options.deliveries_max = 1 AND amount = 1 AND is_empty[n] THEN
                    kind := 'alone';
                    wanted[n] := 1;
                    final_pops := final_pops || n;
                END IF;
                RETURN NEXT;
                owners := owners || array_fill(n, ARRAY[amount]);
                wanted[n] := wanted[n] - amount;
                is_empty[n] := false;
                due := least(due, visit.at + make_interval(secs => seconds[n]));
            END IF;
            IF amount > 0 OR n = ANY (redelivered_to) THEN
                widths[n] := widths[n] - 1;
                wanted[n] := CASE WHEN widths[n] > 0 THEN wanted[n] ELSE 0 END;
            END IF;
        END LOOP;

        IF last > delivered THEN
            delivered := queen.insert_deliveries(partition, reader, delivered, owners, leases, seconds, final_pops, visit.at, NULL);
            due := queen.save_visit(visit.address, finished, delivered, due, visit.at);
        ELSIF finished > visit.committed OR due IS DISTINCT FROM visit.next_due THEN
            due := queen.save_visit(visit.address, finished, delivered, due,
                                    CASE WHEN delivered > finished THEN coalesce(visit.handed_at, visit.at) END);
        END IF;

        kind := 'visited';
        last := greatest(visible - delivered, 0);
        wait := date_part('epoch', least(due, visible_at) - visit.at);
        IF due <= visit.at THEN
            -- A due row that an application has locked cannot be delivered, and must not cause a busy loop.
            PERFORM FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN due AND visit.at
            ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED;
            last := last + FOUND::int;
            wait := 0.25;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.take_messages TO PUBLIC;

-- Creates deliveries for the unfinished messages that were delivered while the queue was ordered, and returns the last of their
-- offsets. They keep their counts, and the first one keeps its retry delay. `visit` is the result of visit_partition.
CREATE OR REPLACE FUNCTION queen.adopt_ordered_batch(partition bigint, reader int, visit record, delivered bigint)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    last_adopted constant bigint := least(visit.attempt_end, visit.last_offset, delivered + 10000);
BEGIN
    INSERT INTO queen.deliveries (partition_id, group_id, log_offset, started_at, due_at, receives, failures)
    SELECT partition, reader, o, visit.at, greatest(visit.at, CASE WHEN o = c.committed + 1 THEN c.not_before END),
           coalesce(c.attempts, 1) - queen.is_auto_ack_lease(c.worker_id)::int,
           CASE WHEN o = c.committed + 1 THEN c.batch_retry_count ELSE 0 END
    FROM queen.log_consumers c, generate_series(delivered + 1, last_adopted) o WHERE c.ctid = visit.address;
    RETURN last_adopted;
END $$;
GRANT EXECUTE ON FUNCTION queen.adopt_ordered_batch TO PUBLIC;

-- Leases again the messages that became due between `due` and the time of the visit, and returns a row for each, with the kinds of
-- take_messages. `undelivered` is the number of new messages behind them, and `demand` is the sum of `wanted`.
CREATE OR REPLACE FUNCTION queen.take_due(partition bigint, reader int, visit record, due timestamptz, undelivered bigint, demand bigint,
    deliveries_max int, reaper uuid, leases uuid[], seconds float8[], wanted int[], shares int[], is_empty boolean[])
RETURNS TABLE (kind text, pop int, taken bigint, attempt int) LANGUAGE plpgsql AS $$
DECLARE
    at constant timestamptz := visit.at;
    -- Messages that keep coming back must not starve new ones, which therefore go first in half of the calls.
    prefers_new constant boolean := undelivered > 0 AND random() < 0.5;
    received int[] := array_fill(0, ARRAY[cardinality(leases)]);
    postponed int := 0;
    delivery record;
    is_suspect boolean;
    is_last_chance boolean;
BEGIN
    -- Retention may have deleted many more messages than the loop below reads.
    IF visit.committed + 1 < visit.log_start THEN
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > visit.committed
                AND log_offset < visit.log_start AND coalesce(due_at, at) <= at LIMIT 10000 FOR UPDATE SKIP LOCKED));
    END IF;
    FOR delivery IN
        SELECT *, count(*) OVER () + undelivered AS backlog FROM (
            SELECT ctid AS address, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int AS receives,
                is_final AND NOT queen.is_auto_ack_lease(lease_id) AS is_final,
                least(expiries + (lease_id IS NOT NULL AND NOT queen.is_auto_ack_lease(lease_id))::int, 1000) AS expiries
            FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN due AND at
            ORDER BY due_at LIMIT least(demand, 10000) + 16 FOR UPDATE SKIP LOCKED) due_rows
        ORDER BY due_at, log_offset
    LOOP
        taken := delivery.log_offset;
        IF taken < visit.log_start THEN
            DELETE FROM queen.deliveries WHERE ctid = delivery.address;
            CONTINUE;
        ELSIF delivery.is_final AND deliveries_max BETWEEN 1 AND delivery.expiries THEN
            PERFORM queen.lease_to_reaper(delivery.address, reaper, at);
            kind := 'exhausted';
            RETURN NEXT;
            CONTINUE;
        END IF;
        CONTINUE WHEN prefers_new AND delivery.receives > 4;
        -- The last two deliveries are made alone, so that a crash of the consumer counts against no other message.
        is_suspect := deliveries_max > 0 AND delivery.expiries >= greatest(deliveries_max - 2, 1);
        is_last_chance := is_suspect AND delivery.expiries >= deliveries_max - 1;
        pop := NULL;
        FOR n IN 1..cardinality(leases) LOOP
            IF wanted[n] > 0 AND received[n] * shares[n] < delivery.backlog AND (is_empty[n] OR NOT is_suspect) THEN
                pop := n;
                EXIT;
            END IF;
        END LOOP;
        CONTINUE WHEN pop IS NULL;
        IF is_last_chance THEN
            IF NOT queen.admit_last_chance(reader, reaper, at) THEN
                postponed := postponed + 1;
                UPDATE queen.deliveries SET lease_id = NULL, is_final = false, expiries = delivery.expiries, started_at = at,
                    receives = delivery.receives, due_at = at + postponed * interval '100 milliseconds' WHERE ctid = delivery.address;
                CONTINUE;
            END IF;
        END IF;
        attempt := least(delivery.receives + 1, 2e9);
        UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
            receives = attempt, expiries = delivery.expiries, is_final = is_last_chance WHERE ctid = delivery.address;
        wanted[pop] := CASE WHEN is_suspect THEN 0 ELSE wanted[pop] - 1 END;
        received[pop] := received[pop] + 1;
        is_empty[pop] := false;
        kind := CASE WHEN is_suspect THEN 'alone' ELSE 'leased' END;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.take_due TO PUBLIC;

-- Whether the group may start the last delivery of a message. One process may run many pops, so a group has only one such delivery
-- at a time. The check is a statement after the lock, so that it sees the delivery of the lock's previous holder.
CREATE OR REPLACE FUNCTION queen.admit_last_chance(reader int, reaper uuid, at timestamptz) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock(1380404565, reader) THEN
        RETURN false;
    END IF;
    RETURN NOT EXISTS (SELECT FROM queen.deliveries WHERE group_id = reader AND is_final AND expiries > 0
                       AND lease_id <> reaper AND coalesce(due_at, at) > at);
END $$;
GRANT EXECUTE ON FUNCTION queen.admit_last_chance TO PUBLIC;

-- Finds the first segment that delayedProcessing still holds back, among the `demand` messages after the offset `delivered`. Returns
-- the offset before it and the end of its delay, or no row. A commit time in the future comes from a wrong clock, and holds nothing
-- back. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.first_delayed(partition bigint, delivered bigint, demand bigint, at timestamptz, delay int)
RETURNS TABLE (last_visible bigint, ends_at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT greatest(base_offset - 1, delivered), created_at + make_interval(secs => delay) FROM queen.log_segments
    WHERE partition_id = partition AND base_offset <= delivered + demand + 1
        AND base_offset >= (SELECT max(base_offset) FROM queen.log_segments WHERE partition_id = partition AND base_offset <= delivered + 1)
        AND created_at BETWEEN at - make_interval(secs => delay) AND at + make_interval(secs => greatest(delay, 10))
    ORDER BY base_offset LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.first_delayed TO PUBLIC;
