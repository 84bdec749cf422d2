-- The decisions of the general claim (sql/claim.sql), for every option and every state of a cursor. plan_claim is followed by its steps.

-- Decides what one pop leases. It tries `partitions` in order, each with its element of `leases`, until the pop is full. claims.rs
-- describes the other parameters. The function is stable, so that it reads the row versions that its caller will update.
--
-- Each result row is about the partition number `nth`, and has one of these kinds. A partition without a row was left over.
--   lease, alone    Lease the offsets from `first` to `last`. After `alone`, which is a suspect, the pop must take nothing else.
--   not_yet         The cursor is leased, locked, paused or delayed, perhaps until `held_until`.
--   exhausted       The next message has reached deliveries_max after `attempt` deliveries, the last of them under `expired_lease`.
--   suspect_next    The next message is a suspect, and the pop has other messages.
--   blocked         The next message is a suspect that waits for the lease on another one.
--   no_cursor       The group has no cursor in the partition, was deleted, or has changed its conflation.
--   empty, emptied  No message follows the cursor. With `emptied`, retention has deleted those that did.
--   gone            The partition does not exist.
CREATE OR REPLACE FUNCTION queen.plan_claim(reader int, partitions bigint[], leases uuid[], messages_left bigint, partitions_left bigint,
    conflating boolean, delay int, window_seconds int, window_messages bigint, deliveries_max int, takes_suspect boolean, by_label boolean)
RETURNS TABLE (nth int, kind text, held_until timestamptz, expired_lease uuid, address tid, version xid, partition_name text, first bigint,
    last bigint, has_more boolean, attempt int, retries int, ends bigint[])
LANGUAGE plpgsql STABLE AS $$
DECLARE
    live_reader constant int := (SELECT id FROM queen.consumer_groups
                                 WHERE id = reader AND conflation = conflating AND (NOT fenced OR queen.check_queue(queue_id)));
    candidate record;
    delays record;
    delivery record;
    visible bigint;
    lacks_cursors boolean := false;
BEGIN
    FOR candidate IN
        SELECT u.*, p.*, c.*, greatest(c.committed + 1, p.log_start) AS first
        FROM unnest(partitions, leases) WITH ORDINALITY AS u (partition, lease, nth)
        LEFT JOIN LATERAL (
            SELECT name, last_offset, log_start FROM queen.log_partitions
            WHERE id BETWEEN u.partition AND u.partition ORDER BY id DESC LIMIT 1) p ON true
        LEFT JOIN LATERAL (
            SELECT ctid AS address, xmin AS version, c.committed, attempts, attempt_start, attempt_end, worker_id, batch_end, expired_ends,
                batch_retry_count, last_error, xmax = '0' OR xmax = xmin AS is_unlocked,
                -- A pause counts for at most a day, because PostgreSQL 15 cannot subtract `infinity`.
                CASE WHEN paused_until > statement_timestamp() THEN least(paused_until, statement_timestamp() + interval '1 day')
                    WHEN worker_id IS NOT NULL AND lease_expires_at > statement_timestamp() THEN lease_expires_at
                    WHEN handed_out IS NOT NULL THEN statement_timestamp() + interval '100 milliseconds'
                    WHEN not_before > statement_timestamp() THEN not_before END AS held_until
            FROM queen.log_consumers c WHERE partition_id = u.partition AND group_id BETWEEN live_reader AND live_reader
            ORDER BY group_id DESC LIMIT 1) c ON true
        ORDER BY u.nth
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
            visible := candidate.last_offset;
            held_until := candidate.held_until;
            IF held_until IS NULL AND (delay > 0 OR window_seconds > 0) THEN
                delays := queen.apply_delays(candidate, messages_left, conflating, delay, window_seconds, window_messages);
                visible := delays.visible;
                held_until := delays.held_until;
            END IF;
            -- The caller locks the cursors together. One that is locked already must take nothing from the pop's limits.
            IF held_until IS NULL AND (candidate.is_unlocked OR queen.try_lock_cursor(candidate.address, candidate.version)) THEN
                delivery := queen.plan_delivery(reader, candidate, visible, messages_left, conflating, deliveries_max);
                kind := CASE WHEN delivery.is_suspect OR delivery.is_exhausted
                             THEN queen.judge_suspect(reader, candidate, delivery, deliveries_max, takes_suspect, by_label) ELSE 'lease' END;
            END IF;
        END IF;

        IF kind IN ('lease', 'alone') THEN
            address := candidate.address;
            version := candidate.version;
            partition_name := candidate.name;
            first := candidate.first;
            last := CASE WHEN conflating THEN visible ELSE delivery.last END;
            has_more := last < candidate.last_offset;
            attempt := delivery.attempt;
            retries := delivery.retries;
            ends := delivery.expired_ends;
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

-- Applies delayedProcessing and windowBuffer to a candidate that has messages, for a pop with room for `room` more. Returns the last
-- offset that the pop may deliver, and the time until which it may deliver nothing.
CREATE OR REPLACE FUNCTION queen.apply_delays(candidate record, room bigint, conflating boolean, delay int, window_seconds int,
    window_messages bigint, OUT visible bigint, OUT held_until timestamptz)
LANGUAGE plpgsql STABLE AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
    -- The search for the first delayed message covers the offsets after `low`, up to `high`.
    low bigint := candidate.first - 1;
    high bigint := CASE WHEN conflating THEN candidate.last_offset WHEN window_seconds > 0 THEN low + greatest(room, window_messages)
                        ELSE low + room END;
    delay_end timestamptz;
BEGIN
    IF delay > 0 THEN
        -- A conflating lease covers a backlog of any size, so it begins with a binary search. Commit times never decrease within a
        -- partition, and an index on them would slow down every push.
        WHILE conflating AND high - low > 32 LOOP
            IF (SELECT created_at FROM queen.log_segments WHERE partition_id = candidate.partition AND base_offset <= (low + high) / 2
                ORDER BY base_offset DESC LIMIT 1) < at - make_interval(secs => delay) THEN
                low := (low + high) / 2;
            ELSE
                high := (low + high) / 2;
            END IF;
        END LOOP;
        SELECT * INTO visible, delay_end FROM queen.first_delayed(candidate.partition, low, high - low, at, delay);
    END IF;
    visible := least(visible, candidate.last_offset);

    -- The window does not apply to a redelivery, once enough messages are waiting, or if a wrong clock has dated them in the future.
    IF window_seconds > 0 AND candidate.first > coalesce(candidate.attempt_end, -1) AND visible - candidate.first + 1 < window_messages THEN
        SELECT CASE WHEN created_at > at - make_interval(secs => window_seconds)
                     AND created_at <= at + make_interval(secs => greatest(window_seconds, 10))
                    THEN created_at + make_interval(secs => window_seconds) END INTO held_until
        FROM queen.log_segments WHERE partition_id = candidate.partition AND base_offset <= candidate.first ORDER BY base_offset DESC LIMIT 1;
    END IF;
    IF visible < candidate.first THEN
        held_until := coalesce(held_until, delay_end);
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.apply_delays TO PUBLIC;

-- Decides what follows from the earlier deliveries of a free cursor's next message. The pop has room for `room` messages, up to the
-- offset `visible`. Returns the last offset to lease unless the group conflates, and the cursor's new counts.
--
-- An expiry does not show which message crashed the consumer, so a message is delivered alone (`is_suspect`) for its last two deliveries,
-- but never for its first. If the broker chose the batch, a redelivered message is also alone after two failures or expiries, and for
-- its last retry.
CREATE OR REPLACE FUNCTION queen.plan_delivery(reader int, candidate record, visible bigint, room bigint, conflating boolean, deliveries_max int,
    OUT last bigint, OUT attempt int, OUT retries int, OUT expired_ends bigint[], OUT expiries int, OUT is_near_limit boolean,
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
    last := least(visible, first + room - 1);
    attempt := 1;
    retries := candidate.batch_retry_count;
    IF retries = 0 AND num_nonnulls(candidate.worker_id, candidate.attempt_start, candidate.attempt_end, candidate.expired_ends) = 0 THEN
        RETURN;
    END IF;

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
        last := least(last, CASE WHEN expiries > 0 THEN first + (room - 1) / 4 END);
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
GRANT EXECUTE ON FUNCTION queen.plan_delivery TO PUBLIC;

-- Returns the kind of result for a message that plan_delivery has found to be a suspect or exhausted.
CREATE OR REPLACE FUNCTION queen.judge_suspect(reader int, candidate record, delivery record, deliveries_max int, takes_suspect boolean,
    by_label boolean)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    is_last_chance constant boolean := delivery.expiries + 1 >= deliveries_max;
BEGIN
    IF delivery.is_exhausted IS NOT TRUE THEN
        IF delivery.is_near_limit AND queen.is_suspect_blocked(reader, is_last_chance, by_label) THEN
            RETURN 'blocked';
        ELSIF NOT takes_suspect THEN
            RETURN 'suspect_next';
        ELSIF NOT delivery.is_near_limit THEN
            RETURN 'alone';
        END IF;
    END IF;
    -- An application that holds the lock may be about to commit an ack for the message.
    RETURN CASE WHEN NOT queen.try_lock_cursor(candidate.address, candidate.version) THEN 'not_yet' WHEN delivery.is_exhausted THEN 'exhausted'
        WHEN queen.admit_suspect(reader, candidate.partition, candidate.lease, is_last_chance, by_label) THEN 'alone' ELSE 'not_yet' END;
END $$;
GRANT EXECUTE ON FUNCTION queen.judge_suspect TO PUBLIC;

-- Locks a version of a cursor, or returns false if it is locked or outdated.
CREATE OR REPLACE FUNCTION queen.try_lock_cursor(address tid, version xid) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM queen.log_consumers WHERE ctid = address AND xmin = version FOR NO KEY UPDATE SKIP LOCKED;
    RETURN FOUND;
END $$;
GRANT EXECUTE ON FUNCTION queen.try_lock_cursor TO PUBLIC;
