-- Pops of unordered queues. take_messages is followed by its own steps, and leasing.sql has those that it shares with receives.

-- Leases due and new messages of an unordered queue to many pops of one group.
--
-- The arrays from `leases` on have one element per pop. A pop takes at most `wanted` messages from `widths` partitions, and at most
-- one in `shares` of a partition's backlog. Messages that have reached maxDeliveries are leased to `reaper`.
-- `fallback_deliveries_max` replaces that option unless it is 0, and turns it off if it is negative.
--
-- Each result row has one of these kinds:
--   leased, alone   Pop number `pop` has leased the offsets from `first` to `last`. After `alone`, it must take nothing else.
--                   For a redelivery, `wait` holds its excused attempts.
--   exhausted       `reaper` has leased a message.
--   visited         At least `last` more messages can be delivered now, and others perhaps after `wait` seconds.
--                   `first` is NULL if no message from an earlier statement is unfinished, so that none can be waiting for an ack.
--   limited         The partition of the preceding row has a message that waits for a limit (limits.sql), a pause or an ordered lease.
--   blocked         A message of the partition waits until the group's current last delivery has ended.
--   no_cursor       The group has no cursor in the partition.
--   stale           The group does not exist on this queue, or the queue is ordered.
CREATE OR REPLACE FUNCTION queen.take_messages(queue int, reader int, partitions bigint[], reaper uuid, leases uuid[], seconds float8[],
    wanted int[], widths int[], shares int[], is_empty boolean[], fallback_deliveries_max int DEFAULT 0)
RETURNS TABLE (kind text, partition bigint, partition_name text, pop int, first bigint, last bigint, attempt int, wait float8)
LANGUAGE plpgsql AS $$
DECLARE
    pops constant int := cardinality(leases);
    options record;
    visit record;
    scan record;
    holds_lock boolean := false;
    demand bigint;
    -- All messages of the partition up to these offsets are finished, have been delivered, and may be delivered.
    finished bigint;
    delivered bigint;
    visible bigint;
    due timestamptz;
    visible_at timestamptz;
    due_classes int[];
    blocked_until timestamptz;
    redelivered_to int[];
    owners int[];
    final_pops int[] := '{}';
    amount int;
    is_first_waiting boolean;
    first_unfinished bigint;
    -- These stay NULL unless the queue limits its partitions.
    free record;
    slots bigint;
    redelivered bigint[];
    slot_offsets bigint[];
    bucket_full_at timestamptz;
    must_save boolean;
    limited_until timestamptz;
BEGIN
    -- The change back to `ordered: true` holds this lock from its search for deliveries until it commits.
    IF NOT pg_try_advisory_xact_lock_shared(1380404567, queue) THEN
        kind := 'visited';
        first := 0;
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
    ELSIF fallback_deliveries_max <> 0 THEN
        options.deliveries_max := greatest(fallback_deliveries_max, 0);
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
            first := 0;
            last := 0;
            wait := NULL;
            IF visit.queue_id = queue THEN
                kind := CASE WHEN queen.has_ordered_lease(partition, reader) IS NULL THEN 'no_cursor' ELSE 'visited' END;
                wait := coalesce(date_part('epoch', visit.leased_until - visit.at), 0.02);
            END IF;
            RETURN NEXT;
            IF visit.queue_id = queue AND visit.leased_until > visit.at THEN
                kind := 'limited';
                pop := NULL;
                RETURN NEXT;
            END IF;
            CONTINUE;
        END IF;
        partition_name := visit.partition_name;
        delivered := greatest(visit.handed_out, visit.committed, visit.log_start - 1);
        due := visit.next_due;
        IF visit.committed + 1 < visit.log_start THEN
            visit.address := queen.skip_expired(partition, reader, visit, visit.log_start - 1, NULL);
        END IF;
        IF visit.handed_out IS NULL AND visit.attempt_end > delivered THEN
            delivered := queen.adopt_ordered_batch(partition, reader, visit, delivered);
            due := visit.at;
        END IF;
        IF options.limits_partitions THEN
            free := queen.free_slots(partition, reader, visit, demand);
            slots := free.slots;
            demand := least(demand, slots);
            redelivered := NULL;
            slot_offsets := NULL;
            bucket_full_at := NULL;
        END IF;

        -- First the messages whose lease or retry delay has ended.
        redelivered_to := NULL;
        IF due <= visit.at THEN
            due := queen.find_next_due(partition, reader, due, visit.at, visit.handed_at);
            due_classes := NULL;
        END IF;
        IF due <= visit.at AND demand > 0 THEN
            scan := queen.begin_due_scan(visit.address, due, visit.at, queen.class_limits(options.deliveries_max, receives_max => NULL));
            FOR kind, pop, first, attempt IN
                SELECT * FROM queen.take_due(partition, reader, visit, scan, delivered, demand, options.delay, reaper, leases, seconds,
                                             wanted, shares, is_empty)
            LOOP
                last := first;
                wait := NULL;
                IF attempt > 1 THEN
                    wait := (SELECT excused_attempts FROM queen.deliveries
                             WHERE partition_id = partition AND group_id = reader AND log_offset = first LIMIT 1);
                END IF;
                RETURN NEXT;
                CONTINUE WHEN kind = 'exhausted';
                wanted[pop] := CASE WHEN kind = 'alone' THEN 0 ELSE wanted[pop] - 1 END;
                is_empty[pop] := false;
                redelivered_to := redelivered_to || pop;
                IF slots IS NOT NULL THEN
                    redelivered := redelivered || first;
                    slots := slots - 1;
                END IF;
            END LOOP;
            SELECT * INTO due, visit.address, due_classes
            FROM queen.end_due_scan(partition, reader, visit, scan, redelivered_to IS NULL AND delivered >= visit.last_offset, due);
        END IF;
        IF due IS NULL THEN
            finished := delivered;
        ELSE
            SELECT log_offset - 1, is_waiting INTO finished, is_first_waiting FROM queen.deliveries
            WHERE partition_id = partition AND group_id = reader AND log_offset > visit.committed ORDER BY log_offset LIMIT 1;
            IF NOT FOUND THEN
                finished := delivered;
                due := NULL;
            ELSIF is_first_waiting THEN
                -- The next statement delivers the message.
                due := least(due, queen.wake_waiting(partition, reader, finished + 1, visit.at));
                due_classes := ARRAY[queen.class_immediate()];
            END IF;
        END IF;

        first_unfinished := CASE WHEN finished < delivered THEN finished + 1 END;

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
            amount := least(wanted[n], visible - last, (visible - delivered + shares[n] - 1) / shares[n], delivered + slots - last);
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

        IF slots IS NOT NULL THEN
            SELECT * INTO slot_offsets, bucket_full_at, must_save, slots, limited_until
            FROM queen.fill_slots(free, redelivered, finished, delivered, last, seconds, visit.at);
        END IF;
        IF last > delivered THEN
            delivered := queen.insert_deliveries(partition, reader, delivered, owners, leases, seconds, final_pops, visit.at, NULL);
            due := queen.save_visit(visit.address, finished, delivered, due, visit.at, slot_offsets, bucket_full_at);
        ELSIF finished > visit.committed OR due IS DISTINCT FROM visit.next_due OR must_save THEN
            due := queen.save_visit(visit.address, finished, delivered, due,
                                    CASE WHEN delivered > finished THEN coalesce(visit.handed_at, visit.at) END, slot_offsets, bucket_full_at);
        END IF;

        kind := 'visited';
        first := first_unfinished;
        last := least(greatest(visible - delivered, 0), slots);
        wait := date_part('epoch', least(due, visible_at) - visit.at);
        IF slots = 0 AND (visible > delivered OR due <= visit.at) THEN
            wait := date_part('epoch', limited_until - visit.at);
            RETURN NEXT;
            kind := 'limited';
        ELSIF due <= visit.at THEN
            -- Nothing announces the rollback of an application that has locked a due row, so the broker polls for it.
            wait := 0.25;
            blocked_until := CASE WHEN due_classes = ARRAY[queen.class_last_delivery()] AND last = 0
                                  THEN queen.last_delivery_ends(reader, reaper, visit.at) END;
            IF blocked_until IS NOT NULL THEN
                kind := 'blocked';
                RETURN NEXT;
                kind := 'visited';
                -- The broker polls one blocked partition at a time for the end of that delivery.
                wait := date_part('epoch', least(visible_at, queen.find_next_due(partition, reader, visit.at, visit.at,
                    least(visit.handed_at, visit.at - interval '5 seconds'))) - visit.at);
            ELSIF due_classes <> '{}' THEN
                last := last + 1;
            END IF;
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
    INSERT INTO queen.deliveries (partition_id, group_id, log_offset, started_at, due_at, receives, failures, last_error)
    SELECT partition, reader, o, visit.at, greatest(visit.at, CASE WHEN o = c.committed + 1 THEN c.not_before END),
           coalesce(c.attempts, 1) - queen.is_auto_ack_lease(c.worker_id)::int,
           CASE WHEN o = c.committed + 1 THEN c.batch_retry_count ELSE 0 END, CASE WHEN o = queen.error_offset(c.last_error) THEN c.last_error END
    FROM queen.log_consumers c, generate_series(delivered + 1, last_adopted) o WHERE c.ctid = visit.address;
    RETURN last_adopted;
END $$;
GRANT EXECUTE ON FUNCTION queen.adopt_ordered_batch TO PUBLIC;

-- Leases due messages again, and returns a row for each, with the kinds of take_messages. `scan` is the result of begin_due_scan, new
-- messages follow the offset `delivered`, and `demand` is the most messages to lease in total.
CREATE OR REPLACE FUNCTION queen.take_due(partition bigint, reader int, visit record, scan record, delivered bigint, demand bigint,
    delay int, reaper uuid, leases uuid[], seconds float8[], wanted int[], shares int[], is_empty boolean[])
RETURNS TABLE (kind text, pop int, taken bigint, attempt int) LANGUAGE plpgsql AS $$
DECLARE
    at constant timestamptz := visit.at;
    limits constant int[] := scan.limits;
    marks constant timestamptz[] := scan.marks;
    deliveries_max constant int := queen.deliveries_max_of(limits);
    retries_max int;
    -- Since when the first new message has been waiting.
    new_since timestamptz;
    -- For each class, the latest due time that may be delivered.
    bounds timestamptz[];
    received int[] := array_fill(0, ARRAY[cardinality(leases)]);
    delivery record;
BEGIN
    -- Beside an open queen.ack, every pop comes here, and usually finds nothing after the marks.
    IF scan.is_cached THEN
        PERFORM FROM queen.deliveries WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition
            AND queen.index_key(due_at) BETWEEN least(marks[queen.class_immediate()], marks[queen.class_behind_backlog()], marks[queen.class_last_delivery()])
                AND at
        ORDER BY queen.index_key(due_at) LIMIT 1;
        IF NOT FOUND THEN
            RETURN;
        END IF;
    END IF;
    retries_max := (SELECT retry_limit FROM queen.queues WHERE id = visit.queue_id);
    new_since := least(at, queen.waiting_since(partition, delivered + 1, visit.last_offset, delay));
    -- The bounds of class_immediate and class_behind_backlog.
    bounds := ARRAY[at, new_since];
    IF deliveries_max > 0 AND queen.last_delivery_ends(reader, reaper, at) IS NULL THEN
        bounds[queen.class_last_delivery()] := CASE WHEN deliveries_max > 3 THEN new_since ELSE at END;
    END IF;
    FOR delivery IN
        SELECT d.*, class, count(*) OVER () + visit.last_offset - delivered AS backlog,
            queen.goes_alone(d.receives, d.failures, d.expiries, retries_max, deliveries_max) AS is_alone
        FROM generate_series(queen.class_immediate(), cardinality(bounds)) class,
        -- A large pop must not lock a whole batch of messages of which it can take only one.
        LATERAL (
            SELECT due_at AS first_due,
                CASE WHEN queen.goes_alone(receives, failures, queen.expiries_of(expiries, lease_id), retries_max, deliveries_max)
                     THEN cardinality(leases) ELSE least(demand, 10000) END + 16 AS rows_max
            FROM queen.deliveries WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition
                AND queen.index_key(due_at) BETWEEN marks[class] AND bounds[class]
                AND queen.due_class(receives, expiries, is_final, lease_id, limits) = class ORDER BY queen.index_key(due_at) LIMIT 1) head,
        LATERAL (
            SELECT ctid AS address, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int AS receives, failures,
                is_final AND NOT queen.is_auto_ack_lease(lease_id) AS is_final, queen.expiries_of(expiries, lease_id) AS expiries
            FROM queen.deliveries WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition
                AND queen.index_key(due_at) BETWEEN first_due AND bounds[class]
                AND queen.due_class(receives, expiries, is_final, lease_id, limits) = class
            ORDER BY queen.index_key(due_at) LIMIT rows_max FOR UPDATE SKIP LOCKED) d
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
        CONTINUE WHEN bounds[delivery.class] IS NULL OR demand = 0;
        pop := NULL;
        FOR n IN 1..cardinality(leases) LOOP
            IF wanted[n] > 0 AND received[n] * shares[n] < delivery.backlog AND (is_empty[n] OR NOT delivery.is_alone) THEN
                pop := n;
                EXIT;
            END IF;
        END LOOP;
        CONTINUE WHEN pop IS NULL;
        IF delivery.class = queen.class_last_delivery() THEN
            bounds[queen.class_last_delivery()] := NULL;
        END IF;
        attempt := least(delivery.receives + 1, 2e9);
        UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
            excused_attempts = queen.excused_attempts(excused_attempts, receives - failures, lease_id, started_at, due_at),
            receives = attempt, expiries = delivery.expiries, is_final = (delivery.class = queen.class_last_delivery()), is_waiting = NULL
        WHERE ctid = delivery.address;
        demand := demand - 1;
        wanted[pop] := CASE WHEN delivery.is_alone THEN 0 ELSE wanted[pop] - 1 END;
        received[pop] := received[pop] + 1;
        is_empty[pop] := false;
        kind := CASE WHEN delivery.is_alone THEN 'alone' ELSE 'leased' END;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.take_due TO PUBLIC;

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
