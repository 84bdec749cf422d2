-- Receives with a visibility timeout, which the SQS protocol uses (docs/internals/decisions/jobs.md). receive_messages is followed by its own steps,
-- and leasing.sql has those that it shares with pops.

-- Hides messages for a visibility timeout, for many receives at once. Like take_messages, with these differences:
--   - `others` are further partitions of the queue, about which the broker may not have been notified yet.
--   - The partition that has waited longest goes first, no message is delivered alone, and expired messages are skipped.
--   - With `in_order`, a partition yields nothing after its first hidden message. If new ones, even delayed, wait behind that, it is `limited`.
--   - If the queue `target` exists, messages that were received `receives_max` times are leased to `reaper`. Their kind is `redrive`.
--   - With `needs_cursors`, nothing is leased if a cursor is missing, because that partition could be the first in order.
--   - With `checks_timers`, a row of the kind `timer_due` says that a delayed message is about to be stored.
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
    visit record;
    scan record;
    marks timestamptz[];
    due_classes int[];
    holds_lock boolean := false;
    has_lease boolean;
    -- All messages of the partition up to these offsets are expired, are finished, have been delivered, and may be delivered.
    expired bigint;
    finished bigint;
    delivered bigint;
    visible bigint;
    due timestamptz;
    blocked_until timestamptz;
    served_at timestamptz;
    owners int[];
    amount int;
    redrives_left int := 100;
    -- The last pop that may take from the current partition.
    last_pop int;
    has_yielded boolean;
    has_more_due boolean;
    is_limited boolean;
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
    options := queen.begin_leasing(queue, reader);
    IF options.tenant IS NULL THEN
        kind := 'stale';
        RETURN NEXT;
        RETURN;
    END IF;
    IF checks_timers THEN
        PERFORM FROM (SELECT t.tenant, t.queue FROM queen.timers t WHERE fire_at BETWEEN now() - interval '2 seconds' AND now()
                      ORDER BY fire_at DESC LIMIT 100) t WHERE t.tenant = options.tenant AND t.queue = options.queue_name;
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
        visit := queen.visit_partition(partition, reader, NOT holds_lock);
        holds_lock := holds_lock OR visit.address IS NOT NULL;
        at := visit.at;
        IF visit.queue_id = queue AND visit.leased_until > at THEN
            RETURN QUERY SELECT u.kind, partition, partition_name, NULL::int, 0::bigint, 0::bigint, attempt,
                date_part('epoch', visit.leased_until - at), first_received, at FROM unnest(ARRAY['visited', 'limited']) AS u (kind);
            CONTINUE;
        ELSIF visit.queue_id IS DISTINCT FROM queue OR visit.address IS NULL THEN
            has_lease := queen.has_ordered_lease(partition, reader);
            kind := CASE WHEN has_lease IS NULL AND visit.queue_id = queue THEN 'no_cursor' ELSE 'visited' END;
            first := 0;
            last := (has_lease IS FALSE)::int;
            wait := CASE WHEN has_lease IS NOT NULL THEN 0.25 END;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := visit.partition_name;
        delivered := greatest(visit.handed_out, visit.committed, visit.log_start - 1);
        IF visit.handed_out IS NULL THEN
            finished := delivered;
        ELSE
            SELECT log_offset - 1, is_waiting, visit.next_due INTO finished, is_first_waiting, due FROM queen.deliveries
            WHERE partition_id = partition AND group_id = reader AND log_offset > visit.committed ORDER BY log_offset LIMIT 1;
            IF NOT FOUND THEN
                finished := visit.handed_out;
            ELSIF is_first_waiting THEN
                due := least(due, queen.wake_waiting(partition, reader, finished + 1, at));
            END IF;
        END IF;
        expired := greatest(finished, visit.log_start - 1);
        IF options.retention > 0 THEN
            expired := queen.last_expired(partition, expired, visit.last_offset, at, options.retention);
        END IF;
        IF expired > finished OR visit.committed + 1 < visit.log_start THEN
            delivered := greatest(delivered, expired);
            visit.address := queen.skip_expired(partition, reader, visit, expired, coalesce(options.retention, 0));
            finished := queen.finished_to(partition, reader, finished, delivered);
        END IF;
        IF options.limits_partitions THEN
            free := queen.free_slots(partition, reader, visit, (SELECT sum(messages) FROM unnest(wanted) messages));
            slots := free.slots;
            redelivered := NULL;
            slot_offsets := NULL;
            bucket_full_at := NULL;
        END IF;

        -- First the messages whose visibility timeout has ended.
        due := CASE WHEN finished < delivered THEN due END;
        last_pop := CASE WHEN in_order THEN pop ELSE pops END;
        blocked_until := NULL;
        has_yielded := false;
        has_more_due := false;
        due_classes := NULL;
        IF due <= at AND NOT in_order THEN
            due := queen.find_next_due(partition, reader, due, at, visit.handed_at);
            IF due <= at THEN
                scan := queen.begin_due_scan(visit.address, due, at, queen.class_limits(0, receives_max));
                marks := scan.marks;
            END IF;
        END IF;
        IF (due <= at OR in_order AND finished < delivered) AND slots IS DISTINCT FROM 0 THEN
            FOR kind, first, attempt, first_received, blocked_until IN
                SELECT * FROM queen.receive_due(partition, reader, expired, delivered, visit.last_offset, options.delay, marks, at, in_order,
                                                target, receives_max, redrives_left, reaper, leases, seconds, wanted, pop, last_pop, slots)
            LOOP
                has_more_due := kind = 'more_due';
                EXIT WHEN has_more_due OR kind = 'blocked';
                last := first;
                RETURN NEXT;
                IF kind = 'redrive' THEN
                    redrives_left := redrives_left - 1;
                ELSE
                    has_yielded := true;
                    wanted[pop] := wanted[pop] - 1;
                    pop := pop + (wanted[pop] = 0)::int;
                    IF slots IS NOT NULL THEN
                        redelivered := redelivered || first;
                        slots := slots - 1;
                    END IF;
                END IF;
            END LOOP;
        END IF;
        IF due <= at AND in_order THEN
            due := queen.find_next_due(partition, reader, due, at, visit.handed_at);
        ELSIF due <= at THEN
            SELECT * INTO due, visit.address, due_classes
            FROM queen.end_due_scan(partition, reader, visit, scan, NOT has_yielded AND delivered >= visit.last_offset, due);
        END IF;

        first_unfinished := CASE WHEN finished < delivered THEN finished + 1 END;

        -- Then new messages.
        visible := greatest(delivered, visit.last_offset);
        IF options.delay > 0 THEN
            visible := queen.last_undelayed(partition, delivered, visit.last_offset, at, options.delay);
        END IF;
        kind := 'leased';
        attempt := 1;
        first_received := at;
        last := delivered;
        owners := '{}';
        WHILE pop <= last_pop AND last < least(visible, delivered + slots) AND blocked_until IS NULL AND NOT has_more_due LOOP
            amount := least(wanted[pop], visible - last, delivered + slots - last);
            first := last + 1;
            last := last + amount;
            RETURN NEXT;
            has_yielded := true;
            owners := owners || array_fill(pop, ARRAY[amount]);
            due := least(due, at + make_interval(secs => seconds[pop]));
            wanted[pop] := wanted[pop] - amount;
            pop := pop + (wanted[pop] = 0)::int;
        END LOOP;
        IF slots IS NOT NULL THEN
            SELECT * INTO slot_offsets, bucket_full_at, must_save, slots, limited_until
            FROM queen.fill_slots(free, redelivered, finished, delivered, last, seconds, at);
        END IF;
        IF last > delivered THEN
            delivered := queen.insert_deliveries(partition, reader, delivered, owners, leases, seconds, '{}', at, at);
        END IF;

        -- Partitions that are served together tie in queen.receive_order.
        served_at := coalesce(served_at, at);
        IF has_yielded OR finished > visit.committed OR delivered > visit.handed_out OR due IS DISTINCT FROM visit.next_due OR must_save THEN
            due := queen.save_visit(visit.address, finished, delivered, due, CASE WHEN has_yielded THEN served_at ELSE visit.handed_at END,
                                    slot_offsets, bucket_full_at);
        END IF;

        IF in_order AND has_yielded THEN
            blocked_until := at + make_interval(secs => seconds[last_pop]);
        ELSIF visible < visit.last_offset THEN
            due := least(due, queen.stored_at(partition, visible + 1) + make_interval(secs => options.delay));
        END IF;
        kind := 'visited';
        last := CASE WHEN blocked_until IS NULL THEN visible - delivered + (has_more_due OR due_classes <> '{}' IS TRUE)::int ELSE 0 END;
        wait := date_part('epoch', coalesce(blocked_until, due) - at);
        first := first_unfinished;
        is_limited := blocked_until IS NOT NULL AND (visit.last_offset > delivered OR has_more_due);
        IF slots = 0 AND (last > 0 OR wait <= 0 OR is_limited) THEN
            is_limited := true;
            wait := date_part('epoch', greatest(limited_until, blocked_until) - at);
        END IF;
        last := least(last, slots);
        -- A due row that another transaction has locked must not cause a busy loop.
        IF wait <= 0 AND NOT has_yielded THEN
            wait := 0.05;
        END IF;
        RETURN NEXT;
        IF is_limited THEN
            RETURN QUERY SELECT 'limited', partition, partition_name, NULL::int, first, last, attempt, wait, first_received, at;
        END IF;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.receive_messages TO PUBLIC;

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
        SELECT u.id, c.committed, CASE WHEN c.handed_at <= at THEN c.handed_at END AS served_at,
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

-- Leases again the messages after the offset `expired` whose visibility timeout has ended, to the receives from number `pop` to
-- `last_pop` in turn. Returns a row of the kind `leased` or `redrive` for each. Without `in_order`, it starts at the `marks`
-- of begin_due_scan, and leaves room for the new messages that a delivery waits behind. A final row may say why it stopped early:
--   more_due   A message is visible, but the receives are full, or no redrives or `slots` are left.
--   blocked    With `in_order`, a message is locked, or hidden until `blocked_until`.
CREATE OR REPLACE FUNCTION queen.receive_due(partition bigint, reader int, expired bigint, delivered bigint, last_offset bigint, delay int,
    marks timestamptz[], at timestamptz, in_order boolean, target int, receives_max int, redrives_left int, reaper uuid, leases uuid[],
    seconds float8[], wanted int[], pop int, last_pop int, slots bigint DEFAULT NULL)
RETURNS TABLE (kind text, taken bigint, attempt int, first_received timestamptz, blocked_until timestamptz)
LANGUAGE plpgsql AS $$
DECLARE
    delivery record;
    room bigint := 0;
    -- Enough new messages to fill the receives have been waiting since this time.
    full_since timestamptz := at;
BEGIN
    IF NOT in_order THEN
        room := least((SELECT sum(messages) FROM unnest(wanted[pop:last_pop]) messages), slots);
        full_since := least(at, queen.waiting_since(partition, delivered + room, last_offset, delay));
    END IF;
    FOR delivery IN
        (SELECT ctid AS address, xmin AS version, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int AS receives,
             coalesce(first_at, started_at) AS first_at, NULL::timestamptz AS behind_since
         FROM queen.deliveries WHERE in_order AND partition_id = partition AND group_id = reader AND log_offset > expired
         ORDER BY log_offset LIMIT 1000)
        UNION ALL
        (SELECT d.* FROM generate_series(queen.class_immediate(), queen.class_behind_backlog()) class, LATERAL (
             SELECT ctid, xmin, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int, coalesce(first_at, started_at),
                 CASE class WHEN queen.class_behind_backlog() THEN due_at END
             FROM queen.deliveries WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition AND log_offset + 0 > expired
                 AND queen.index_key(due_at) BETWEEN marks[class] AND CASE class WHEN queen.class_immediate() THEN at ELSE full_since END
                 AND queen.due_class(receives, expiries, is_final, lease_id, queen.class_limits(0, receives_max)) = class
             ORDER BY queen.index_key(due_at) LIMIT 1000) d
         WHERE NOT in_order)
        ORDER BY behind_since NULLS FIRST, log_offset
    LOOP
        IF delivery.due_at <= at AND (pop > last_pop OR redrives_left = 0 OR slots = 0) THEN
            kind := 'more_due';
            RETURN NEXT;
            RETURN;
        END IF;
        IF delivery.behind_since IS NOT NULL THEN
            EXIT WHEN delivery.behind_since > queen.waiting_since(partition, delivered + room, last_offset, delay);
        END IF;
        PERFORM FROM queen.deliveries WHERE ctid = delivery.address AND xmin = delivery.version AND delivery.due_at <= at
        FOR UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            CONTINUE WHEN NOT in_order;
            kind := 'blocked';
            blocked_until := delivery.due_at;
            RETURN NEXT;
            RETURN;
        END IF;
        taken := delivery.log_offset;
        first_received := least(delivery.first_at, at);
        IF delivery.receives >= receives_max AND EXISTS (SELECT FROM queen.queues WHERE id = target) THEN
            PERFORM queen.lease_to_reaper(delivery.address, reaper, at);
            kind := 'redrive';
            attempt := delivery.receives;
            redrives_left := redrives_left - 1;
        ELSE
            attempt := least(delivery.receives + 1, 2e9);
            UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
                first_at = first_received, receives = attempt, is_final = false, is_waiting = NULL WHERE ctid = delivery.address;
            kind := 'leased';
            room := room - 1;
            slots := slots - 1;
            wanted[pop] := wanted[pop] - 1;
            pop := pop + (wanted[pop] = 0)::int;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.receive_due TO PUBLIC;
