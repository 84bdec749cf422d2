-- Its callers now call queen.move_cursors.
DROP FUNCTION queen.move_cursor;
-- queen.plan_claim and queen.plan_redelivery replace these.
DROP FUNCTION queen.apply_delays, queen.plan_delivery;

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/admin/functions/jobs.sql
CREATE OR REPLACE FUNCTION queen.change_job(part bigint, reader int, target bigint, lease uuid, gives_up boolean, takes_batch boolean,
    OUT outcome text)
LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
    taken_lease constant uuid := overlay(lease::text PLACING '8' FROM 15);
    due timestamptz := at;
    keeps_rest boolean;
    reader_name text;
    conflates boolean;
    queue int;
    receives_max int;
    first bigint;
    c record;
    d record;
BEGIN
    outcome := 'gone';
    SELECT name, conflation, queue_id INTO reader_name, conflates, queue FROM queen.consumer_groups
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
        ELSE
            SELECT CASE WHEN profile ->> 'deadLetterQueue' IS NOT NULL THEN (profile ->> 'receivesMax')::int END INTO receives_max
            FROM queen.queues WHERE id = queue AND reader_name = '__QUEUE_MODE__';
            UPDATE queen.deliveries SET lease_id = NULL, is_final = false, due_at = least(due_at, at),
                started_at = least(CASE WHEN lease_id IS NULL THEN started_at ELSE due_at END, at),
                expiries = CASE WHEN d.is_live THEN expiries ELSE queen.expiries_of(expiries, lease_id) END,
                receives = least(receives - (NOT d.is_live AND queen.is_auto_ack_lease(lease_id))::int, receives_max - 1)
            WHERE ctid = d.ctid RETURNING due_at INTO due;
        END IF;
        IF EXISTS (SELECT FROM queen.deliveries WHERE lease_id = d.lease_id) THEN
            INSERT INTO queen.leases (id, partition_ids, expires_at) VALUES (d.lease_id, '{}', at) ON CONFLICT DO NOTHING;
        END IF;
        PERFORM queen.note_due(part, reader, due);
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
        IF keeps_rest THEN
            UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end), worker_id = taken_lease,
                lease_expires_at = at + interval '1 minute', lease_acquired_at = at
            WHERE ctid = c.ctid RETURNING ctid INTO c.ctid;
        END IF;
        PERFORM queen.write_cursors(ARRAY[c.ctid], ARRAY[target], '{0}', ARRAY[keeps_rest IS NOT TRUE], '{0}');
    -- An expired lease that was partly acknowledged cannot exhaust maxDeliveries. It stays, and the next claim counts it.
    ELSIF c.worker_id IS NULL OR c.lease_expires_at > at OR c.attempt_start > c.committed AND NOT queen.is_auto_ack_lease(c.worker_id) THEN
        UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end),
            expired_ends = CASE WHEN worker_id IS NOT NULL AND lease_expires_at <= at THEN expired_ends || batch_end ELSE expired_ends END,
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL
        WHERE ctid = c.ctid;
    END IF;
    outcome := 'done';
EXCEPTION WHEN lock_not_available THEN
    outcome := 'locked';
END $$;
GRANT EXECUTE ON FUNCTION queen.change_job(bigint, int, bigint, uuid, boolean, boolean) TO PUBLIC;

-- src/store/cursors/acks/functions/write_cursors.sql
CREATE OR REPLACE FUNCTION queen.write_cursors(addresses tid[], targets bigint[], retry_counts int[], releases boolean[], delays float8[],
    errors bytea[] DEFAULT NULL, unstarted boolean[] DEFAULT NULL)
RETURNS TABLE (nth int, delayed_until timestamptz) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY UPDATE queen.log_consumers c SET
        committed = m.target, total_consumed = c.total_consumed + (m.target - c.committed), batch_retry_count = m.retries,
        last_error = CASE WHEN errors[m.nth] IS NOT NULL THEN queen.unless_removed(c.partition_id, errors[m.nth])
                          WHEN m.target = c.committed THEN c.last_error END,
        -- A message that was not started keeps only the attempts that were its own.
        attempts = CASE WHEN c.attempt_end > m.target THEN CASE WHEN unstarted[m.nth] IS NOT TRUE THEN c.attempts
                        WHEN c.attempt_start > m.target THEN greatest(c.attempts - 1, 0) ELSE 0 END END,
        attempt_start = CASE WHEN c.attempt_end > m.target THEN greatest(c.attempt_start, CASE WHEN unstarted[m.nth] THEN m.target + 1 END) END,
        attempt_end = CASE WHEN c.attempt_end > m.target THEN c.attempt_end END,
        released_end = greatest(c.released_end, CASE WHEN m.is_released AND c.batch_end > m.target THEN c.batch_end END),
        batch_end = CASE WHEN NOT m.is_released THEN c.batch_end END,
        worker_id = CASE WHEN NOT m.is_released THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT m.is_released THEN c.lease_expires_at END,
        -- Without a lease, this is the time at which the delay began (store/clock/repair.rs).
        lease_acquired_at = CASE WHEN m.delay > 0 THEN clock_timestamp()
                                 WHEN NOT m.is_released OR m.delay IS NULL AND c.not_before IS NOT NULL THEN c.lease_acquired_at END,
        not_before = CASE WHEN m.delay IS NULL THEN c.not_before WHEN m.delay > 0 THEN clock_timestamp() + make_interval(secs => m.delay) END
    FROM (SELECT unnest(addresses), unnest(targets), unnest(retry_counts), unnest(releases), unnest(delays),
                 generate_series(1, cardinality(addresses))) AS m (address, target, retries, is_released, delay, nth)
    WHERE c.ctid = m.address
    RETURNING m.nth, c.not_before;
END $$;
GRANT EXECUTE ON FUNCTION queen.write_cursors TO PUBLIC;

-- src/store/cursors/claims/functions/claim.sql
CREATE OR REPLACE FUNCTION queen.plan_claim(reader int, partitions bigint[], leases uuid[], messages_left bigint, partitions_left bigint,
    conflating boolean, delay int, window_seconds int, window_messages bigint, deliveries_max int, takes_suspect boolean, by_label boolean)
RETURNS TABLE (nth int, kind text, held_until timestamptz, expired_lease uuid, address tid, version xid, partition_name text, first bigint,
    last bigint, has_more boolean, attempt int, retries int, ends bigint[])
LANGUAGE plpgsql STABLE AS $$
DECLARE
    at constant timestamptz := statement_timestamp();
    window_length constant interval := make_interval(secs => window_seconds);
    candidate record;
    delivery record;
    lacks_cursors boolean := false;
BEGIN
    -- This query makes all lookups that every candidate of a queue needs, because a query in the loop costs several times as much.
    FOR candidate IN
        SELECT u.*, p.*, c.*, f.first, d.ends_at, least(d.last_visible, p.last_offset) AS visible, coalesce(c.held_until,
            -- windowBuffer does not apply to a redelivery, once enough messages are waiting, or if a wrong clock has dated them in the future.
            CASE WHEN window_seconds > 0 AND f.first > coalesce(c.attempt_end, -1)
                AND least(d.last_visible, p.last_offset) - f.first + 1 < window_messages THEN (
                SELECT CASE WHEN created_at BETWEEN at - window_length AND at + greatest(window_length, '10 s') THEN created_at + window_length END
                FROM queen.log_segments WHERE partition_id = u.partition AND base_offset <= f.first ORDER BY base_offset DESC LIMIT 1) END,
            CASE WHEN d.last_visible < f.first THEN d.ends_at END) AS available_at
        FROM (SELECT unnest(partitions), unnest(leases), generate_series(1, cardinality(partitions)), (
            SELECT id FROM queen.consumer_groups WHERE id = reader AND conflation = conflating AND (NOT fenced OR queen.check_queue(queue_id)))
        ) AS u (partition, lease, nth, live_reader)
        LEFT JOIN LATERAL (
            SELECT name, last_offset, log_start FROM queen.log_partitions
            WHERE id BETWEEN u.partition AND u.partition ORDER BY id DESC LIMIT 1) p ON true
        LEFT JOIN LATERAL (
            SELECT ctid AS address, xmin AS version, c.committed, attempts, attempt_start, attempt_end, worker_id, batch_end, expired_ends,
                batch_retry_count, last_error, xmax = '0' OR xmax = xmin AS is_unlocked,
                batch_retry_count > 0 OR num_nonnulls(worker_id, attempt_start, attempt_end, expired_ends) > 0 AS was_delivered,
                -- A pause counts for at most a day, because PostgreSQL 15 cannot subtract `infinity`.
                CASE WHEN paused_until > at THEN least(paused_until, at + interval '1 day')
                    WHEN worker_id IS NOT NULL AND lease_expires_at > at THEN lease_expires_at
                    WHEN handed_out IS NOT NULL THEN at + interval '100 milliseconds'
                    WHEN not_before > at THEN not_before END AS held_until
            FROM queen.log_consumers c WHERE partition_id = u.partition AND group_id BETWEEN live_reader AND live_reader
            ORDER BY group_id DESC LIMIT 1) c ON true
        CROSS JOIN LATERAL (SELECT greatest(c.committed + 1, p.log_start) AS first) f
        -- The first message that delayedProcessing holds back, among those that the pop or its window can count
        LEFT JOIN LATERAL (
            SELECT * FROM queen.first_delayed(u.partition, f.first - 1,
                greatest(messages_left, CASE WHEN window_seconds > 0 THEN window_messages END), at, delay)
            WHERE delay > 0 AND c.held_until IS NULL AND c.committed < p.last_offset OFFSET 0) d ON true
    LOOP
        nth := candidate.nth;
        IF candidate.name IS NULL THEN
            kind := 'gone';
        ELSIF candidate.address IS NULL THEN
            -- The next statement creates the cursor, so the partition keeps its share of the pop.
            kind := 'no_cursor';
            messages_left := messages_left - CASE WHEN conflating THEN 1 ELSE candidate.last_offset - candidate.log_start + 1 END;
            partitions_left := partitions_left - 1;
            takes_suspect := false;
            lacks_cursors := true;
        ELSIF candidate.first > candidate.last_offset THEN
            kind := CASE WHEN candidate.committed < candidate.last_offset THEN 'emptied' ELSE 'empty' END;
        ELSIF messages_left <= 0 OR partitions_left <= 0 THEN
            CONTINUE;
        ELSE
            kind := 'not_yet';
            held_until := candidate.available_at;
            -- A conflating lease covers a backlog of any size, so its search may have to go on.
            IF conflating AND delay > 0 AND held_until IS NULL AND candidate.ends_at IS NULL THEN
                candidate.visible := queen.last_undelayed(candidate.partition, least(candidate.first + messages_left - 1, candidate.last_offset),
                                                          candidate.last_offset, at, delay);
            END IF;
            -- The caller locks the cursors together. One that is locked already must take nothing from the pop's limits.
            IF held_until IS NULL AND (candidate.is_unlocked OR queen.try_lock_cursor(candidate.address, candidate.version)) THEN
                kind := 'lease';
                last := least(candidate.visible, candidate.first + messages_left - 1);
                attempt := 1;
                retries := 0;
                ends := NULL;
                IF candidate.was_delivered THEN
                    delivery := queen.plan_redelivery(reader, candidate, messages_left, conflating, deliveries_max, last);
                    last := delivery.last;
                    attempt := delivery.attempt;
                    retries := delivery.retries;
                    ends := delivery.expired_ends;
                    kind := CASE WHEN delivery.is_suspect OR delivery.is_exhausted
                                 THEN queen.judge_suspect(reader, candidate, delivery, deliveries_max, takes_suspect, by_label) ELSE kind END;
                END IF;
            END IF;
        END IF;

        IF kind IN ('lease', 'alone') THEN
            address := candidate.address;
            version := candidate.version;
            partition_name := candidate.name;
            first := candidate.first;
            last := CASE WHEN conflating THEN candidate.visible ELSE last END;
            has_more := last < candidate.last_offset;
            messages_left := CASE WHEN kind = 'alone' THEN 0 WHEN conflating THEN messages_left - 1 ELSE messages_left - (last - first + 1) END;
            partitions_left := partitions_left - 1;
            takes_suspect := false;
        ELSIF kind = 'exhausted' THEN
            attempt := delivery.expiries;
            expired_lease := candidate.worker_id;
        END IF;
        RETURN NEXT;
        -- Missing cursors are reported to the end, so that one statement creates them all.
        EXIT WHEN kind = 'suspect_next' OR (messages_left <= 0 OR partitions_left <= 0) AND NOT lacks_cursors;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.plan_claim TO PUBLIC;

-- src/store/cursors/claims/functions/claim.sql
CREATE OR REPLACE FUNCTION queen.plan_redelivery(reader int, candidate record, messages_left bigint, conflating boolean, deliveries_max int,
    INOUT last bigint, OUT attempt int, OUT retries int, OUT expired_ends bigint[], OUT expiries int, OUT is_near_limit boolean,
    OUT is_suspect boolean, OUT is_exhausted boolean)
LANGUAGE plpgsql STABLE AS $$
DECLARE
    first constant bigint := candidate.first;
    expired_end bigint;
    counted_from bigint;
    lease_end bigint;
    failures record;
    is_marked boolean;
BEGIN
    retries := candidate.batch_retry_count;

    -- expired_ends holds the last offset of each expired lease, and keeps those that included the next message. With conflation only a
    -- lease's last message is delivered, so it keeps those that equal the latest one. Without a limit a lease can expire for ever, so the
    -- list is cut. An autoAck pop that left its lease behind has delivered nothing.
    expired_end := CASE WHEN candidate.worker_id IS NOT NULL AND NOT queen.is_auto_ack_lease(candidate.worker_id) THEN candidate.batch_end END;
    counted_from := greatest(first, CASE WHEN conflating THEN coalesce(expired_end, candidate.expired_ends[cardinality(candidate.expired_ends)]) END);
    FOREACH lease_end IN ARRAY CASE WHEN deliveries_max > 0 THEN candidate.expired_ends ELSE candidate.expired_ends[:15] END || expired_end LOOP
        IF lease_end >= counted_from THEN
            expired_ends := expired_ends || lease_end;
        END IF;
    END LOOP;
    expiries := coalesce(cardinality(expired_ends), 0);

    IF candidate.expired_ends IS NOT NULL OR retries > 0 AND queen.is_paced_lease(candidate.lease) THEN
        failures := queen.later_failures(first, coalesce(queen.error_offset(candidate.last_error), -1), coalesce(candidate.expired_ends, '{}'),
                                         candidate.lease, retries);
        retries := failures.retries;
        is_marked := failures.is_marked;
        expired_ends := expired_ends || failures.marks;
        last := least(last, failures.ends_before - 1);
    END IF;
    -- After a partial ack, the next message has been in the leases that expired, and in the last one if a nack ended it.
    attempt := greatest(expiries + 1, CASE
        WHEN candidate.attempt_start = first THEN candidate.attempts + 1 - queen.is_auto_ack_lease(candidate.worker_id)::int
        WHEN is_marked OR candidate.attempt_end >= first AND candidate.worker_id IS NULL THEN expiries + 2 END);

    is_near_limit := deliveries_max > 0 AND expiries >= greatest(deliveries_max - 2, 1);
    is_suspect := is_near_limit;
    IF (expiries > 0 OR candidate.attempt_end >= first OR is_marked) AND NOT conflating AND queen.is_paced_lease(candidate.lease) THEN
        is_suspect := is_near_limit OR expiries + retries >= 2 OR queen.is_last_retry(reader, retries);
        -- The batch shrinks after an expiry, by the same factor as in broker/ack/pace.rs.
        last := least(last, CASE WHEN expiries > 0 THEN first + (messages_left - 1) / 4 END);
    END IF;
    IF is_suspect THEN
        -- A consumer that uses autoAck cannot let a lease expire, so it has no suspects.
        is_suspect := NOT queen.is_auto_ack_lease(candidate.lease)
            AND (conflating OR queen.hidden_offsets(candidate.partition, reader, first, first) = '{}');
        last := CASE WHEN is_suspect THEN first ELSE last END;
    END IF;

    -- A message is dead-lettered only after a lease that held nothing else. A lease's list is purged at most an hour after the lease
    -- ends, and one more expiry is then required.
    IF deliveries_max BETWEEN 1 AND expiries AND expired_end = counted_from AND (conflating OR candidate.attempt_start = candidate.batch_end) THEN
        is_exhausted := NOT queen.is_listed_lease(candidate.worker_id) OR coalesce(
            (SELECT partition_ids = ARRAY[candidate.partition] FROM queen.leases WHERE id = candidate.worker_id), expiries > deliveries_max);
    END IF;
    -- The count belongs to the first message of the previous delivery, or to the one after the cursor. Retention may have deleted it.
    IF first > greatest(candidate.committed + 1, candidate.attempt_start) THEN
        retries := 0;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.plan_redelivery TO PUBLIC;

-- src/store/cursors/claims/functions/plain_cursors.sql
CREATE OR REPLACE FUNCTION queen.is_plain_cursor(c queen.log_consumers, lease_id uuid) RETURNS boolean LANGUAGE sql STABLE AS $$
    -- The cursor has no lease or pause, and was not used by an unordered queue.
    SELECT c.worker_id IS NULL AND (c.paused_until > statement_timestamp()) IS NOT TRUE AND c.handed_out IS NULL
        -- Its retry delay has ended, and followed only failures. After other deliveries, the general claim sets excused_attempts.
        AND (c.not_before IS NULL OR c.not_before <= statement_timestamp() AND (c.attempts > c.batch_retry_count) IS NOT TRUE)
        -- Only the general claim decides whether a message is delivered alone, and clears the counts of earlier messages.
        AND c.expired_ends IS NULL AND c.excused_attempts IS NULL AND (c.attempts IS NULL OR NOT queen.is_paced_lease(lease_id))
$$;
GRANT EXECUTE ON FUNCTION queen.is_plain_cursor TO PUBLIC;

-- src/store/staged/functions/ack.sql
CREATE OR REPLACE FUNCTION queen.ack(lease_id text)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    held record;
    addresses tid[] := '{}';
    targets bigint[];
    completed bigint := 0;
    ended bigint[];
BEGIN
    IF coalesce(cardinality(partitions), 0) = 0 THEN
        IF queen.is_unordered_lease(lease_id) THEN
            RETURN queen.ack_deliveries(owner, lease_id::uuid);
        END IF;
        PERFORM queen.refuse_lease();
    END IF;
    -- Cursors are locked in the global lock order.
    FOR held IN
        SELECT c.* FROM (SELECT p.id, queen.leased_group(p.id, lease_id::uuid) AS group_id FROM unnest(partitions) AS p (id)
                         GROUP BY p.id ORDER BY p.id) u
        CROSS JOIN LATERAL (
            SELECT c.ctid AS address, c.partition_id, c.group_id, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
            WHERE c.partition_id = u.id AND c.group_id BETWEEN u.group_id AND u.group_id AND c.worker_id = lease_id::uuid
              AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = c.group_id) = owner
            ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c) c
    LOOP
        -- Expiry is checked after the lock, which may have taken a while.
        IF held.lease_expires_at <= clock_timestamp() THEN
            PERFORM queen.refuse_lease();
        END IF;
        addresses := addresses || held.address;
        targets := targets || held.batch_end;
        completed := completed + held.batch_end - held.committed;
        IF held.batch_end > held.committed + 1 THEN
            completed := completed - cardinality(queen.hidden_offsets(held.partition_id, held.group_id, held.committed + 1, held.batch_end));
        END IF;
    END LOOP;
    IF targets IS NOT NULL THEN
        PERFORM queen.move_cursors(addresses, targets, array_fill(true, ARRAY[cardinality(addresses)]));
    END IF;
    IF cardinality(addresses) < cardinality(partitions) THEN
        -- If this transaction ended the lease on no partition, it repeats one that has already committed.
        ended := ARRAY(SELECT a.partition_id FROM queen.staged_acks a
                       WHERE a.writer = (SELECT pg_current_xact_id()) AND a.worker_id = lease_id::uuid AND a.is_over);
        IF cardinality(ended) = 0 OR strpos(current_setting('queen.leases_with_gaps', true), lease_id::uuid::text) > 0 OR EXISTS (
            SELECT unnest(partitions) EXCEPT SELECT unnest(ended)
            EXCEPT SELECT s.partition_id FROM queen.settled_partitions s WHERE s.lease_id = ack.lease_id::uuid)
        THEN
            PERFORM queen.refuse_lease();
        END IF;
    END IF;
    PERFORM queen.ring();
    RETURN completed;
END $$;
REVOKE ALL ON FUNCTION queen.ack(text) FROM PUBLIC;

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.complete_cursors(owner uuid, leases uuid[], partitions bigint[], offsets bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    -- The cursors of a batch nearly always belong to one group, which saves searching each partition for the lease.
    likely_group constant int := queen.leased_group(partitions[1], leases[1]);
    held record;
BEGIN
    WITH wanted AS MATERIALIZED (
        SELECT m.*, coalesce((SELECT CASE WHEN c.worker_id = m.lease THEN c.group_id END FROM queen.log_consumers c
                              WHERE c.partition_id = m.partition AND c.group_id BETWEEN likely_group AND likely_group
                              ORDER BY c.group_id DESC LIMIT 1), queen.leased_group(m.partition, m.lease)) AS reader
        FROM (SELECT lease, partition, min(log_offset) AS low, max(log_offset) AS high
              FROM unnest(leases, partitions, offsets) AS m (lease, partition, log_offset) GROUP BY lease, partition) m),
    owned AS MATERIALIZED (
        SELECT g.id, g.conflation FROM queen.consumer_groups g
        WHERE g.id = ANY (ARRAY(SELECT DISTINCT reader FROM wanted)) AND (SELECT tenant FROM queen.queues WHERE id = g.queue_id) = owner)
    SELECT array_agg(c.place) AS places, array_agg(w.high) AS targets, array_agg(w.high >= c.batch_end) AS releases,
           array_agg(w.lease) AS lease_ids, array_agg(w.partition) AS partition_ids, bool_and(c.place IS NOT NULL) AS is_leased,
           min(c.lease_expires_at) AS expires_at, bool_or(w.low <= c.committed) AS is_repeat,
           -- A conflating lease delivered only its last message.
           min(CASE WHEN w.high > c.batch_end THEN w.high
                    WHEN w.low < c.batch_end AND w.reader IN (SELECT id FROM owned WHERE conflation) THEN w.low END) AS unknown_offset
    INTO held
    -- Cursors are locked in the global lock order. The index is read backwards for the same reason as in queen.ack_message.
    FROM (SELECT * FROM wanted ORDER BY partition, reader) w LEFT JOIN LATERAL (
        SELECT c.ctid AS place, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
        WHERE c.partition_id = w.partition AND c.group_id BETWEEN w.reader AND w.reader AND c.worker_id = w.lease
          AND w.reader IN (SELECT id FROM owned)
        ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c) c ON true;
    -- Expiry is checked after the locks, which may have taken a while.
    IF NOT held.is_leased OR held.expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    ELSIF held.is_repeat THEN
        RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
    ELSIF held.unknown_offset IS NOT NULL THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at offset %', held.unknown_offset USING ERRCODE = 'QL003';
    END IF;

    PERFORM queen.move_cursors(held.places, held.targets, held.releases);
    -- These rows let a later queen.ack(lease_id) complete the rest of a lease, so a lease without a rest needs none.
    INSERT INTO queen.settled_partitions
    SELECT e.lease, unnest(e.ended)
    FROM (SELECT lease, array_agg(partition) AS ended
          FROM unnest(held.lease_ids, held.partition_ids, held.releases) AS m (lease, partition, is_over) WHERE is_over GROUP BY lease) e
    WHERE cardinality(e.ended) < (SELECT cardinality(l.partition_ids) FROM queen.leases l WHERE l.id = e.lease)
    ON CONFLICT DO NOTHING;
END $$;
REVOKE ALL ON FUNCTION queen.complete_cursors FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
CREATE OR REPLACE FUNCTION queen.ack_message(lease_id text, transaction_id text, status text, reason text, partition_id text, delay_ms bigint,
    keep_lease boolean DEFAULT false, at_offset bigint DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    partition_key bigint := partitions[1];
    group_key int;
    hash bytea;
    held record;
    policy record;
    target bigint;
    is_over boolean := true;
    skips_messages boolean;
    has_gap boolean := false;
BEGIN
    IF at_offset IS NULL AND (transaction_id IS NULL OR transaction_id = '' OR octet_length(transaction_id) > 1024) THEN
        RAISE EXCEPTION 'transaction_id must be 1 to 1024 bytes long; to acknowledge the whole batch, call queen.ack(lease_id)'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF status IS NULL OR status NOT IN ('completed', 'failed', 'retry', 'dlq') THEN
        RAISE EXCEPTION 'status must be completed, failed, retry or dlq, got %', coalesce(quote_literal(status), 'null')
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF delay_ms NOT BETWEEN 0 AND 2592000000 THEN
        RAISE EXCEPTION 'delay_ms must be from 0 to 2592000000 (30 days), got %', delay_ms USING ERRCODE = 'invalid_parameter_value';
    ELSIF partition_key IS NULL THEN
        IF queen.is_unordered_lease(lease_id) THEN
            RETURN queen.ack_delivery(owner, lease_id::uuid, queen.xxh3(convert_to(transaction_id, 'UTF8')), status, reason,
                                      queen.partition_in(partition_id::uuid), delay_ms, keep_lease, at_offset);
        END IF;
        PERFORM queen.refuse_lease();
    END IF;
    IF partition_id IS NOT NULL THEN
        partition_key := queen.partition_in(partition_id::uuid);
        IF (partition_key = ANY (partitions)) IS NOT TRUE THEN
            PERFORM queen.refuse_lease();
        END IF;
    ELSIF cardinality(partitions) > 1 THEN
        RAISE EXCEPTION 'partition_id is required because the lease covers % partitions', cardinality(partitions)
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    group_key := queen.leased_group(partition_key, lease_id::uuid);
    -- Every ack leaves a row version that cannot be pruned before the transaction ends. Reading the index backwards finds the newest
    -- version first, where an equality lookup would visit all of them.
    SELECT c.ctid AS address, c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count INTO held
    FROM queen.log_consumers c
    WHERE c.partition_id = partition_key AND c.group_id BETWEEN group_key AND group_key AND c.worker_id = lease_id::uuid
      AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = c.group_id) = owner
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    SELECT g.name AS group_name, g.conflation, q.id AS queue_id, q.name AS queue_name, q.retry_limit, q.retry_delay,
           q.retry_backoff, q.retry_delay_max,
           q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters
    INTO policy FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = held.group_id;
    IF policy.queue_id IS NULL OR held.lease_expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    -- A conflating lease delivered only its last message.
    IF at_offset IS NULL THEN
        hash := queen.xxh3(convert_to(transaction_id, 'UTF8'));
        target := queen.first_offset_of(partition_key, hash, CASE WHEN policy.conflation THEN held.batch_end ELSE held.committed + 1 END, held.batch_end);
    ELSIF at_offset <= held.committed THEN
        RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
    ELSIF at_offset > held.batch_end OR policy.conflation AND at_offset < held.batch_end THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at offset %', at_offset USING ERRCODE = 'QL003';
    ELSE
        target := at_offset;
    END IF;
    skips_messages := target > held.committed + 1 AND NOT policy.conflation
        AND target > held.committed + 1 + cardinality(queen.hidden_offsets(partition_key, held.group_id, held.committed + 1, target - 1));
    -- If the id was already acknowledged in this batch and is not the next message, the call is a repeat. It must not skip ahead to
    -- a later message with the same id.
    IF target IS NULL OR skips_messages AND at_offset IS NULL THEN
        IF (queen.offsets_of(partition_key, hash, coalesce(held.attempt_start, held.committed), held.committed)).lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        ELSIF target IS NULL THEN
            RAISE EXCEPTION 'unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers'
                USING ERRCODE = 'QL003', HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop with details=true and call queen.ack_offset.';
        END IF;
    END IF;

    IF status = 'completed' THEN
        is_over := target >= held.batch_end;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[target], ARRAY[is_over]);
    ELSIF status = 'retry' OR status = 'failed' AND held.batch_retry_count < policy.retry_limit THEN
        -- Earlier messages that are not acknowledged will be delivered again. The caller may have applied their effects and may count
        -- on queen.ack(lease_id) to complete them, so that call must fail and roll the transaction back.
        has_gap := skips_messages;
        IF has_gap THEN
            PERFORM set_config('queen.leases_with_gaps', concat(current_setting('queen.leases_with_gaps', true), lease_id::uuid), true);
        END IF;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[held.committed], '{true}', comes_again => true,
            retries => held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END,
            delay => CASE WHEN delay_ms IS NOT NULL THEN delay_ms / 1000.0 WHEN status = 'failed' AND policy.retry_delay > 0 THEN date_part(
                'epoch', queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.batch_retry_count)) END);
        IF reason <> '' OR skips_messages THEN
            PERFORM queen.keep_error(partition_key, held.group_id, target, lease_id::uuid, reason,
                                     (SELECT q.encryption_enabled FROM queen.queues q WHERE q.id = policy.queue_id));
        END IF;
    ELSE
        IF status = 'dlq' OR policy.dead_letters THEN
            PERFORM queen.check_disk();
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, reason,
                retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, policy.queue_id, p.id, target, policy.group_name, policy.queue_name, p.name,
                coalesce(nullif(ack_message.reason, ''), 'Retries exhausted'), held.batch_retry_count, s.base_offset, s.created_at, s.payload_bytes,
                s.frames
            FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN partition_key AND partition_key ORDER BY id DESC LIMIT 1) p
            CROSS JOIN LATERAL (
                SELECT * FROM queen.log_segments x WHERE x.partition_id = p.id AND x.base_offset <= target
                ORDER BY x.base_offset DESC LIMIT 1) s
            WHERE p.log_start <= target AND s.base_offset + s.message_count > target;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[target], '{true}', comes_again => true);
    END IF;
    IF is_over AND NOT has_gap AND cardinality(partitions) > 1 THEN
        INSERT INTO queen.settled_partitions VALUES (ack_message.lease_id::uuid, partition_key) ON CONFLICT DO NOTHING;
    END IF;
    PERFORM queen.ring();
    RETURN is_over;
END $$;
REVOKE ALL ON FUNCTION queen.ack_message FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
CREATE OR REPLACE FUNCTION queen.move_cursors(addresses tid[], targets bigint[], releases boolean[], comes_again boolean DEFAULT false,
    retries int DEFAULT 0, delay float8 DEFAULT 0)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- The statement's snapshot still shows each cursor as it was before the write.
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    SELECT c.partition_id, c.group_id, c.worker_id, releases[w.nth], move_cursors.comes_again, w.delayed_until, targets[w.nth] - c.committed
    FROM queen.write_cursors(addresses, targets, array_fill(retries, ARRAY[cardinality(addresses)]), releases,
                             array_fill(delay, ARRAY[cardinality(addresses)])) w,
        LATERAL (SELECT partition_id, group_id, worker_id, committed FROM queen.log_consumers WHERE ctid = addresses[w.nth] OFFSET 0) c;
END $$;
REVOKE ALL ON FUNCTION queen.move_cursors FROM PUBLIC;

-- END functions
