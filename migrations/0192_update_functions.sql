-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/clock/functions/ages.sql
CREATE OR REPLACE FUNCTION queen.writer_of(row_xmin xid) RETURNS xid8 LANGUAGE plpgsql STABLE AS $$
DECLARE
    newest constant bigint := pg_snapshot_xmax(pg_current_snapshot())::text::bigint;
BEGIN
    RETURN greatest(newest - ((newest - row_xmin::text::bigint) & 4294967295), 0)::text::xid8;
END $$;
GRANT EXECUTE ON FUNCTION queen.writer_of TO PUBLIC;

-- src/store/clock/functions/ages.sql
CREATE OR REPLACE FUNCTION queen.aged_from(created_at timestamptz, row_xmin xid) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    row_writer constant xid8 := queen.writer_of(row_xmin);
BEGIN
    RETURN least(created_at, statement_timestamp(),
        (SELECT m.at FROM queen.clock_marks m WHERE m.writer > row_writer AND m.xmin = m.writer::xid ORDER BY m.writer LIMIT 1));
END $$;
GRANT EXECUTE ON FUNCTION queen.aged_from TO PUBLIC;

-- src/store/clock/functions/corrections.sql
CREATE OR REPLACE FUNCTION queen.seconds_behind(reading queen.clock) RETURNS float8 LANGUAGE sql IMMUTABLE AS $$
    SELECT greatest(0, -reading.ahead_seconds,
        CASE WHEN reading.seen_at < reading.back_from AND reading.trusted_to IS DISTINCT FROM reading.back_to
             THEN date_part('epoch', reading.back_from - reading.back_to) END)
$$;
GRANT EXECUTE ON FUNCTION queen.seconds_behind TO PUBLIC;

-- src/store/clock/functions/corrections.sql
CREATE OR REPLACE FUNCTION queen.note_clock_correction() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    behind constant float8 := queen.seconds_behind(OLD);
    gap constant float8 := date_part('epoch', NEW.seen_at - OLD.seen_at);
BEGIN
    IF behind > 0 AND gap > 5 THEN
        -- A gap in which no broker saw a step is an outage, of which only a part can be a correction. The step back was measured too
        -- small if it happened during an outage too.
        INSERT INTO queen.clock_corrections (seen_at, corrected_at, seconds, first_writer)
        VALUES (OLD.seen_at, NEW.seen_at, CASE WHEN NEW.stepped_at = NEW.seen_at THEN gap ELSE least(gap, 2 * behind) END, OLD.first_in_doubt)
        ON CONFLICT DO NOTHING;
    END IF;
    IF queen.seconds_behind(NEW) = 0 AND clock_timestamp() >= NEW.seen_at THEN
        NEW.first_in_doubt := pg_snapshot_xmin(pg_current_snapshot());
        -- A correction that went too far must not keep its rows until the clock reaches its time.
        IF behind > 0 OR gap < 0 THEN
            UPDATE queen.clock_corrections SET corrected_at = NEW.seen_at WHERE corrected_at > NEW.seen_at;
        END IF;
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION queen.note_clock_correction FROM PUBLIC;

-- src/store/clock/functions/corrections.sql
CREATE OR REPLACE FUNCTION queen.corrections_until(at timestamptz) RETURNS TABLE (corrected_at timestamptz, seconds float8, first_writer xid8)
LANGUAGE sql STABLE AS $$
    SELECT c.corrected_at, c.seconds, CASE WHEN c.xmin = c.writer::xid THEN c.first_writer ELSE '0' END FROM queen.clock_corrections c
    UNION ALL
    SELECT at, date_part('epoch', at - c.seen_at), c.first_in_doubt FROM queen.clock c
    WHERE c.one AND c.seen_at < at - interval '5 seconds' AND queen.seconds_behind(c) > 0
$$;
GRANT EXECUTE ON FUNCTION queen.corrections_until TO PUBLIC;

-- src/store/clock/functions/corrections.sql
CREATE OR REPLACE FUNCTION queen.misdated_before(at timestamptz) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT max(corrected_at) FROM queen.corrections_until(at) WHERE corrected_at > '-infinity'), '-infinity');
END $$;
GRANT EXECUTE ON FUNCTION queen.misdated_before TO PUBLIC;

-- src/store/clock/functions/corrections.sql
CREATE OR REPLACE FUNCTION queen.corrected_time(stored timestamptz, row_xmin xid, at timestamptz) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    row_writer constant xid8 := queen.writer_of(row_xmin);
BEGIN
    RETURN greatest(stored, (SELECT least(stored + make_interval(secs => sum(seconds)), max(corrected_at)) FROM queen.corrections_until(at)
                             WHERE corrected_at > stored AND first_writer <= row_writer));
END $$;
GRANT EXECUTE ON FUNCTION queen.corrected_time TO PUBLIC;

-- src/store/unordered/functions/ages.sql
CREATE OR REPLACE FUNCTION queen.last_expired(partition bigint, low bigint, high bigint, at timestamptz, seconds int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
    cutoff constant timestamptz := at - make_interval(secs => seconds);
    probe bigint;
BEGIN
    high := queen.last_older_than(partition, low, high, at, seconds);
    IF high = low THEN
        RETURN low;
    ELSIF queen.misdated_before(at) <= cutoff THEN
        RETURN high;
    END IF;
    WHILE low < high LOOP
        probe := (low + high + 1) / 2;
        IF (SELECT queen.corrected_time(created_at, xmin, at) FROM queen.log_segments WHERE partition_id = partition AND base_offset <= probe
            ORDER BY base_offset DESC LIMIT 1) > cutoff THEN
            high := probe - 1;
        ELSE
            low := probe;
        END IF;
    END LOOP;
    RETURN low;
END $$;
GRANT EXECUTE ON FUNCTION queen.last_expired TO PUBLIC;

-- src/store/unordered/functions/cursors.sql
CREATE OR REPLACE FUNCTION queen.release_after_staged_nack() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    due timestamptz;
BEGIN
    WITH released AS (
        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, receives = receives - 1,
            started_at = least(started_at, statement_timestamp()), due_at = least(started_at, statement_timestamp())
        WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.deliveries WHERE lease_id = OLD.worker_id AND partition_id + 0 = OLD.partition_id
                                     AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = OLD.group_id) FOR UPDATE SKIP LOCKED))
        RETURNING due_at)
    SELECT min(due_at) INTO due FROM released;
    IF due IS NOT NULL THEN
        PERFORM queen.note_due(OLD.partition_id, OLD.group_id, due);
    END IF;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.release_after_staged_nack FROM PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.find_next_due(partition bigint, reader int, due timestamptz, at timestamptz, handed_at timestamptz)
RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    horizon constant timestamptz := at + CASE WHEN handed_at <= at + interval '5 seconds' THEN greatest(at - handed_at, interval '1 second')
                                              ELSE interval '1 day' END;
BEGIN
    RETURN coalesce((SELECT due_at FROM queen.deliveries WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition
                     AND queen.index_key(due_at) BETWEEN due AND horizon ORDER BY queen.index_key(due_at) LIMIT 1), horizon);
END $$;
GRANT EXECUTE ON FUNCTION queen.find_next_due TO PUBLIC;

-- src/store/unordered/functions/receipts.sql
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

-- src/store/unordered/functions/receive.sql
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

-- END functions

CREATE TRIGGER note_correction BEFORE UPDATE ON queen.clock FOR EACH ROW EXECUTE FUNCTION queen.note_clock_correction();

CREATE TRIGGER release_lease AFTER DELETE ON queen.staged_acks FOR EACH ROW
    WHEN (OLD.comes_again AND NOT OLD.is_over AND NOT OLD.keeps_lease AND queen.is_unordered_lease(OLD.worker_id::text))
    EXECUTE FUNCTION queen.release_after_staged_nack();
