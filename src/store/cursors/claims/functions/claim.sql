-- The decisions of the general claim (sql/claim.sql), for every option and every state of a cursor. plan_claim is followed by its steps.

-- Decides what one pop leases. It tries `partitions` in order, each with its element of `leases`, until the pop is full. general.rs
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
                -- A wait counts for at most a day, because PostgreSQL 15 cannot subtract `infinity`.
                CASE WHEN w.until > at THEN least(w.until, at + interval '1 day')
                    WHEN handed_out IS NOT NULL THEN at + interval '100 milliseconds' END AS held_until
            FROM queen.log_consumers c, queen.cursor_wait(c, true, at) w
            WHERE partition_id = u.partition AND group_id BETWEEN live_reader AND live_reader ORDER BY group_id DESC LIMIT 1) c ON true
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

-- Decides what follows from the earlier deliveries of a free cursor's next message. Returns the cursor's new counts. It may lower
-- `last`, which is the last offset to lease unless the group conflates.
--
-- An expiry does not show which message crashed the consumer, so a message is delivered alone (`is_suspect`) for its last two deliveries,
-- but never for its first. If the broker chose the batch, a redelivered message is also alone after two failures or expiries, and for
-- its last retry.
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
        -- The batch shrinks after an expiry, by the same factor as in broker/ack/pacing/batch_size.rs.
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

-- Returns the kind of result for a message that plan_redelivery has found to be a suspect or exhausted.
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
