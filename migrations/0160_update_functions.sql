-- Only release 0.7.0 reads these columns. Without the defaults, it would take a later broker for an old one, and refuse follow-ups,
-- replays and erasures.
ALTER TABLE queen.brokers
    ALTER knows_group_replays SET DEFAULT true,
    ALTER knows_tenant_states SET DEFAULT true,
    ALTER knows_job_queues SET DEFAULT true,
    ALTER knows_waiting_jobs SET DEFAULT true,
    ALTER present_since SET DEFAULT now();

-- The columns upgraded_holder and partition_holder stay only because release 0.7.0 writes them.
ALTER TABLE queen.letter_jobs DROP CONSTRAINT only_failed_group_needs_upgraded_broker, DROP CONSTRAINT partition_needs_upgraded_broker;

-- Release 0.7.0 uses none of these.
ALTER TABLE queen.clock DROP gap_from, DROP gap_until;
DROP TABLE queen.log_ages;
DROP FUNCTION queen.list_age, queen.spend_allowance, queen.refuse_options, queen.change_job(bigint, int, bigint, uuid, boolean);
DELETE FROM queen.loop_leases WHERE name = 'retention';

-- A database from release 0.1 has kept this name since its migration history moved to queen.migrations.
-- IF EXISTS would log a notice for every other database.
DO $$ BEGIN
    IF to_regclass('queen._sqlx_migrations_pkey') IS NOT NULL THEN
        ALTER INDEX queen._sqlx_migrations_pkey RENAME TO migrations_pkey;
    END IF;
END $$;

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/staged/functions/new_groups.sql
CREATE OR REPLACE FUNCTION queen.skip_staged(queue_ids integer[], partition_ids bigint[], offsets bigint[], writers xid8[]) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '500ms' AS $$
DECLARE
    run record;
    address tid;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404590, bucket) FROM (SELECT DISTINCT unnest(queue_ids) % 64 AS bucket ORDER BY 1) b;
    -- A run is the first messages of a partition, up to the first one that was committed after the group registered.
    -- Groups times partitions can be millions, which would never finish. Groups beyond the two limits receive the messages.
    FOR run IN
        WITH runs AS MATERIALIZED (
            SELECT g.id AS group_id, r.* FROM (
                SELECT queue_id, array_agg(partition_id) AS ids, array_agg(at) AS ats, array_agg(writer) AS xids,
                    (array_agg(writer ORDER BY writer))[1] AS oldest
                FROM unnest(queue_ids, partition_ids, offsets, writers) AS u (queue_id, partition_id, at, writer) GROUP BY 1) q,
            LATERAL (
                SELECT id, coalesce(snapshot, subscription_snapshot) AS seen FROM queen.consumer_groups
                WHERE queue_id + 0 = q.queue_id AND mode = 'new' AND seeks IS NULL AND NOT fenced
                  AND pg_snapshot_xmax(coalesce(snapshot, subscription_snapshot)) > q.oldest
                  AND snapshot_origin = (SELECT queen.xid_origin())
                LIMIT 500000 / cardinality(offsets) FOR KEY SHARE SKIP LOCKED) g,
            LATERAL (
                SELECT partition_id, min(at) AS first,
                    coalesce(min(at) FILTER (WHERE NOT pg_visible_in_snapshot(writer, g.seen)) - 1, max(at)) AS last
                FROM unnest(q.ids, q.ats, q.xids) AS m (partition_id, at, writer)
                GROUP BY 1 HAVING max(at) - min(at) + 1 = count(*)) r
            WHERE first <= last LIMIT 10000)
        SELECT *, (partition_id, group_id) IN (
            SELECT k.* FROM (SELECT array_agg(partition_id) AS ids, array_agg(group_id) AS groups FROM runs) a,
                queen.lock_cursor_keys(a.ids, a.groups) k) AS has_cursor
        FROM runs ORDER BY partition_id, group_id
    LOOP
        IF NOT run.has_cursor THEN
            -- A partition that this transaction is about to create has no row yet.
            INSERT INTO queen.log_consumers (partition_id, group_id, committed)
            SELECT run.partition_id, g.id, run.last FROM queen.consumer_groups g
            WHERE g.id = run.group_id AND g.seeks IS NULL AND run.first - 1 = coalesce((
                SELECT queen.last_skipped(p.id, p.log_start, p.last_offset, queen.start_time(g.subscribed_at, g.registered_at),
                                          g.snapshot, g.snapshot_origin)
                FROM queen.log_partitions p WHERE p.id BETWEEN run.partition_id AND run.partition_id ORDER BY p.id DESC LIMIT 1), -1);
            CONTINUE;
        END IF;
        -- Only a cursor that is directly before the run can move without passing a message that the group must receive.
        SELECT ctid INTO address FROM queen.log_consumers
        WHERE partition_id = run.partition_id AND group_id BETWEEN run.group_id AND run.group_id
          AND greatest(handed_out, committed) = run.first - 1 AND worker_id IS NULL
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        -- A seek may have put the cursor there since the groups were read.
        CONTINUE WHEN address IS NULL OR (SELECT seeks IS NOT NULL FROM queen.consumer_groups WHERE id = run.group_id);
        -- On an unordered queue, earlier messages may be unfinished. `committed` then passes the run later, and counts it as consumed.
        UPDATE queen.log_consumers SET committed = CASE WHEN committed = run.first - 1 THEN run.last ELSE committed END,
            handed_out = CASE WHEN handed_out IS NOT NULL THEN run.last END, total_consumed = coalesce(total_consumed, committed + 1)
        WHERE ctid = address;
    END LOOP;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    -- Other pushes share this transaction. Delivering the messages is better than delaying those.
    RETURN;
END $$;
GRANT EXECUTE ON FUNCTION queen.skip_staged TO PUBLIC;

-- src/store/staged/functions/push_checks.sql
CREATE OR REPLACE FUNCTION queen.check_reserved_header(name text, value jsonb) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF name <> 'queen-wait' THEN
        PERFORM queen.refuse_value(format('options.headers.%s: names that start with queen- are reserved', name));
    ELSIF value <> '"earlier"' THEN
        PERFORM queen.refuse_value('options.headers.queen-wait must be "earlier"');
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.check_reserved_header FROM PUBLIC;

-- src/store/unordered/functions/take.sql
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
    ELSIF fallback_deliveries_max > 0 AND options.deliveries_max = 0 THEN
        options.deliveries_max := fallback_deliveries_max;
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

-- END functions
