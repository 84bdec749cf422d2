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

-- Hashes of the group names and pop targets that a broker has recently served. It is NULL for release 0.7.0.
ALTER TABLE queen.consumer_reports ADD COLUMN pop_keys bigint[];

-- A bulk replay into one queue can select dead letters of that queue and of others. Unless the request has chosen, the former go
-- to the group that failed, and the latter to all groups.
ALTER TABLE queen.letter_jobs ADD COLUMN groups_depend_on_queue boolean NOT NULL DEFAULT false;

-- The spools that may hold a message whose commit had an unknown outcome. Such a commit is dated before `written_until`.
-- `needed_at` is the last time at which the spool had messages, or its broker was absent.
CREATE TABLE queen.undrained_spools (
    spool         uuid PRIMARY KEY,
    written_until timestamptz NOT NULL,
    needed_at     timestamptz NOT NULL
) WITH (vacuum_truncate = off);

-- The expired rows of log_txns that such a spool may still need.
CREATE TABLE queen.spool_hashes (
    partition_id bigint NOT NULL,
    base_offset  bigint NOT NULL,
    created_at   timestamptz NOT NULL,
    hashes       bytea NOT NULL,
    shifted_by   smallint,
    PRIMARY KEY (partition_id, base_offset)
) WITH (vacuum_truncate = off);
CREATE INDEX spool_hashes_by_age ON queen.spool_hashes (created_at);

-- Earlier transactions have dated their rows by a clock that was not behind.
ALTER TABLE queen.clock ADD COLUMN first_in_doubt xid8 NOT NULL DEFAULT '0';

-- The clock gained `seconds` between the readings `seen_at` and `corrected_at`, after it had been behind since the transaction `first_writer`.
CREATE TABLE queen.clock_corrections (
    seen_at      timestamptz PRIMARY KEY,
    corrected_at timestamptz NOT NULL,
    seconds      float8 NOT NULL,
    first_writer xid8 NOT NULL,
    writer       xid8 NOT NULL DEFAULT pg_current_xact_id()
);
CREATE INDEX clock_corrections_by_time ON queen.clock_corrections (corrected_at);

-- The requests that have recently scheduled a timer, so that a client's repetition is recognised even after the timer has fired.
--   timer   the number of the timer's advisory lock, which is a hash of its tenant, queue and key
CREATE TABLE queen.timer_requests (
    request_id  uuid NOT NULL,
    timer       bigint NOT NULL,
    accepted_at timestamptz NOT NULL DEFAULT now()
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05);
ALTER TABLE queen.timer_requests REPLICA IDENTITY FULL;
CREATE INDEX timer_requests_by_id ON queen.timer_requests (request_id, timer);
CREATE INDEX timer_requests_by_time ON queen.timer_requests (accepted_at);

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

-- src/store/erasure/functions/deletions.sql
CREATE OR REPLACE FUNCTION queen.erase_from_partition(e queen.erasures, address tid, wire_id uuid, rows_max bigint, OUT is_finished boolean,
                                           OUT work bigint, OUT messages bigint, OUT dead_letters bigint, OUT released int[])
LANGUAGE plpgsql AS $$
DECLARE
    -- After a step back of the clock, only the snapshot tells which segments are older.
    since constant timestamptz := CASE WHEN e.erased_at <= clock_timestamp() THEN e.erased_at ELSE '-infinity' END;
    p record;
    c record;
    has record;
    last bigint;
    segments_end bigint;
    hashes_end bigint;
    deleted bigint;
BEGIN
    SELECT * INTO p FROM queen.log_partitions WHERE ctid = address;
    -- Commit times can be ahead of the clock, and transaction ids mean nothing in restored rows, so either test is enough.
    last := CASE WHEN p.last_write_at < since THEN p.last_offset
                 ELSE greatest(queen.last_skipped(p.id, p.log_start, p.last_offset, since, e.snapshot, e.origin),
                               queen.last_skipped(p.id, p.log_start, p.last_offset, since, NULL, NULL)) END;
    is_finished := true;
    dead_letters := 0;
    released := '{}';

    -- An older broker leaves the last error behind when it moves a cursor.
    UPDATE queen.log_consumers SET last_error = NULL WHERE ctid = ANY (ARRAY (
        SELECT ctid FROM queen.log_consumers WHERE partition_id = p.id AND queen.error_offset(last_error) <= least(committed, last)
        FOR NO KEY UPDATE SKIP LOCKED));
    -- A locked cursor is left for a later step, because an application that calls queen.ack can hold it for long.
    FOR c IN SELECT ctid, * FROM queen.log_consumers WHERE partition_id = p.id AND committed < last LOOP
        PERFORM FROM queen.log_consumers WHERE ctid = c.ctid FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            UPDATE queen.log_consumers SET committed = last,
                total_consumed = coalesce(total_consumed, committed + 1) + CASE WHEN handed_out > committed THEN least(handed_out, last) - committed ELSE 0 END,
                batch_retry_count = 0, attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL, not_before = NULL,
                batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, last_error = NULL,
                handed_out = CASE WHEN handed_out > last THEN handed_out END, handed_at = CASE WHEN handed_out > last THEN handed_at END,
                next_due = CASE WHEN handed_out > last THEN next_due END
            WHERE ctid = c.ctid;
        END IF;
        IF NOT FOUND THEN
            is_finished := false;
        ELSIF num_nonnulls(c.worker_id, c.not_before, c.handed_out) > 0 THEN
            released := released || c.group_id;
        END IF;
    END LOOP;

    WITH gone AS (
        DELETE FROM queen.log_segments WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM (SELECT ctid, sum(1 + payload_bytes / 4096) OVER (ORDER BY base_offset) - payload_bytes / 4096 AS nth
                              FROM queen.log_segments WHERE partition_id = p.id AND base_offset BETWEEN p.log_start AND last
                              ORDER BY base_offset LIMIT rows_max) s WHERE nth <= rows_max))
        RETURNING base_offset + message_count AS next, payload_bytes)
    SELECT coalesce(max(next), last + 1), coalesce(sum(1 + payload_bytes / 4096), 0) INTO segments_end, work FROM gone;
    WITH gone AS (
        DELETE FROM queen.log_txns WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.log_txns WHERE partition_id = p.id AND base_offset >= p.txns_start AND base_offset < segments_end
            ORDER BY base_offset LIMIT rows_max))
        RETURNING base_offset + octet_length(hashes) / 16 AS next)
    SELECT coalesce(max(next), greatest(segments_end, p.txns_start)), work + count(*) INTO hashes_end, work FROM gone;
    messages := segments_end - p.log_start;
    DELETE FROM queen.send_keys WHERE partition_id = p.id AND log_offset < segments_end;
    DELETE FROM queen.spool_hashes WHERE partition_id = p.id AND base_offset < segments_end;
    IF messages > 0 OR hashes_end > p.txns_start THEN
        UPDATE queen.log_partitions SET log_start = segments_end, txns_start = hashes_end WHERE ctid = address;
    END IF;
    IF messages > 0 AND segments_end > p.last_offset THEN
        INSERT INTO queen.empty_partitions VALUES (p.id, clock_timestamp() + interval '1 day') ON CONFLICT DO NOTHING;
    END IF;

    -- One snapshot covers all tables, because a delivery can become a staged letter, and that a dead letter.
    SELECT ARRAY (SELECT ctid FROM queen.deliveries WHERE partition_id = p.id AND log_offset <= last LIMIT rows_max) AS deliveries,
        ARRAY (SELECT id FROM queen.staged_letters WHERE partition_id = p.id AND log_offset <= last ORDER BY id LIMIT rows_max) AS staged,
        ARRAY (SELECT id FROM queen.dead_letters WHERE partition_id = p.id AND log_offset <= last
                 AND (log_offset >= 0 OR queen.precedes(failed_at, e.erased_at)) LIMIT rows_max) AS letters,
        ARRAY (SELECT ctid FROM queen.message_events WHERE partition_id = p.id AND queen.precedes(at, e.erased_at) LIMIT rows_max) AS events,
        ARRAY (SELECT id FROM queen.traces WHERE partition = wire_id AND tenant = e.tenant AND queen.precedes(created_at, e.erased_at)
               LIMIT rows_max / 20 + 1) AS traces,
        ARRAY (SELECT state_id FROM queen.stream_shards WHERE partition_id = p.id AND last >= 0) AS states
    INTO has;
    IF has.deliveries <> '{}' OR has.staged <> '{}' OR has.letters <> '{}' OR has.events <> '{}' OR has.traces <> '{}' THEN
        is_finished := false;
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.deliveries WHERE ctid = ANY (has.deliveries) FOR UPDATE SKIP LOCKED));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        DELETE FROM queen.staged_letters WHERE id = ANY (has.staged);
        DELETE FROM queen.dead_letters WHERE id = ANY (has.letters);
        GET DIAGNOSTICS dead_letters = ROW_COUNT;
        DELETE FROM queen.message_events WHERE ctid = ANY (has.events);
        PERFORM queen.delete_traces(has.traces);
        work := work + deleted + dead_letters + cardinality(has.staged) + cardinality(has.events) + 20 * cardinality(has.traces);
    END IF;
    is_finished := is_finished AND least(segments_end, hashes_end) > last;

    -- Stream state goes last and all at once, since no cutoff can divide it. A worker that has read it must lose its lease, or it
    -- would write the state back.
    IF is_finished AND has.states <> '{}' THEN
        WITH ended AS (
            UPDATE queen.log_consumers SET batch_end = NULL, worker_id = NULL, lease_expires_at = NULL
            WHERE partition_id = p.id AND worker_id IS NOT NULL AND (SELECT name FROM queen.consumer_groups WHERE id = group_id) IN (
                SELECT consumer_group FROM queen.stream_queries WHERE tenant = e.tenant AND state_id = ANY (has.states))
            RETURNING group_id)
        SELECT released || array_agg(group_id) INTO released FROM ended;
        DELETE FROM queen.stream_shards WHERE partition_id = p.id;
        DELETE FROM queen.stream_state WHERE partition_id = p.id;
        GET DIAGNOSTICS deleted = ROW_COUNT;
        work := work + deleted;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.erase_from_partition TO PUBLIC;

-- src/store/pop/functions/claim.sql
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

-- src/store/pop/functions/claim.sql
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

-- src/store/pop/functions/claim.sql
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

-- src/store/pop/functions/claim.sql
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

-- src/store/pop/functions/claim.sql
CREATE OR REPLACE FUNCTION queen.try_lock_cursor(address tid, version xid) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM queen.log_consumers WHERE ctid = address AND xmin = version FOR NO KEY UPDATE SKIP LOCKED;
    RETURN FOUND;
END $$;
GRANT EXECUTE ON FUNCTION queen.try_lock_cursor TO PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.partition_in(id uuid) RETURNS bigint
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN queen.unscramble(id, (SELECT m.id_secret FROM queen.meta m));
END $$;
REVOKE ALL ON FUNCTION queen.partition_in FROM PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.unscramble(id uuid, secret bigint) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    half constant bigint := 2147483647;
    key bigint := ('x' || right(replace(id::text, '-', ''), 16))::bit(64)::bigint;
    upper_half bigint := (key >> 31) & half;
    lower_half bigint := key & half;
    mixed bigint;
    turned int;
BEGIN
    FOR round IN REVERSE 3..0 LOOP
        turned := round * 16 + 1;
        mixed := upper_half # ((secret << turned) | ((secret >> (64 - turned)) & ((1::bigint << turned) - 1))) # (round::bigint << 40);
        mixed := queen.u64(queen.u64_product(mixed # ((mixed >> 31) & 8589934591), x'9e3779b97f4a7c15'::bigint));
        mixed := queen.u64(queen.u64_product(mixed # ((mixed >> 29) & 34359738367), x'bf58476d1ce4e5b9'::bigint));
        mixed := lower_half # ((mixed >> 32) & half);
        lower_half := upper_half;
        upper_half := mixed;
    END LOOP;
    RETURN (upper_half << 31) | lower_half;
END $$;
REVOKE ALL ON FUNCTION queen.unscramble FROM PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.is_lease_id(lease_id text) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN lease_id ~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$';
GRANT EXECUTE ON FUNCTION queen.is_lease_id TO PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.lease_partitions(lease_id text) RETURNS bigint[]
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    IF NOT queen.is_lease_id(lease_id) THEN
        RETURN '{}';
    ELSIF substr(lease_id, 16, 1) < '8' COLLATE "C" THEN
        RETURN ARRAY[queen.partition_in(lease_id::uuid)];
    END IF;
    RETURN coalesce((SELECT l.partition_ids FROM queen.leases l WHERE l.id = lease_id::uuid), '{}');
END $$;
REVOKE ALL ON FUNCTION queen.lease_partitions FROM PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.is_listed_lease(lease_id uuid) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN get_byte(uuid_send(lease_id), 6) & 8 <> 0 AND NOT queen.is_auto_ack_lease(lease_id);
GRANT EXECUTE ON FUNCTION queen.is_listed_lease TO PUBLIC;

-- src/store/pop/functions/plain_cursors.sql
CREATE OR REPLACE FUNCTION queen.is_plain_cursor(c queen.log_consumers, lease_id uuid) RETURNS boolean LANGUAGE sql STABLE AS $$
    -- The cursor has no lease, retry delay or pause, and was not used by an unordered queue.
    SELECT c.worker_id IS NULL AND c.not_before IS NULL AND (c.paused_until > statement_timestamp()) IS NOT TRUE AND c.handed_out IS NULL
        -- Only the general claim decides whether a message is delivered alone, and clears the counts of earlier messages.
        AND c.expired_ends IS NULL AND c.excused_attempts IS NULL AND (c.attempts IS NULL OR NOT queen.is_paced_lease(lease_id))
$$;
GRANT EXECUTE ON FUNCTION queen.is_plain_cursor TO PUBLIC;

-- src/store/pop/functions/plain_cursors.sql
CREATE OR REPLACE FUNCTION queen.next_attempt(c queen.log_consumers) RETURNS int LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN c.attempt_start = c.committed + 1 THEN c.attempts + 1 WHEN c.attempt_end > c.committed THEN 2 ELSE 1 END
$$;
GRANT EXECUTE ON FUNCTION queen.next_attempt TO PUBLIC;

-- src/store/retention/functions/trim.sql
CREATE OR REPLACE FUNCTION queen.trim_partitions(kind int, ids bigint[], starts bigint[], ends bigint[])
RETURNS TABLE (trimmed_id bigint, is_empty boolean) LANGUAGE plpgsql STRICT AS $$
DECLARE
    addresses tid[];
    kept_until constant timestamptz := CASE kind WHEN 1 THEN (SELECT max(written_until) FROM queen.undrained_spools) END;
BEGIN
    FOR attempt IN 1..2 LOOP
        -- Locks by ctid, because an index scan with SKIP LOCKED would continue through all old versions of a locked row.
        addresses := ARRAY (
            SELECT (SELECT ctid FROM queen.log_partitions
                    WHERE ctid = (SELECT ctid FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id ORDER BY id DESC LIMIT 1)
                    FOR NO KEY UPDATE SKIP LOCKED)
            FROM unnest(ids) AS u (id));
        EXIT WHEN attempt = 2 OR num_nonnulls(VARIADIC addresses) > 0;
        -- Pushes can keep a partition locked almost constantly. Waiting blocks no other partition here, and the flush that releases
        -- this one usually releases several.
        PERFORM queen.await_partition(ids[1 + floor(random() * cardinality(ids))::int]);
    END LOOP;

    RETURN QUERY WITH moved AS (
        UPDATE queen.log_partitions p
        SET log_start = CASE kind WHEN 0 THEN u.high ELSE p.log_start END, txns_start = CASE kind WHEN 1 THEN u.high ELSE p.txns_start END
        FROM unnest(addresses, starts, ends) AS u (address, low, high)
        WHERE p.ctid = u.address AND u.low = CASE kind WHEN 0 THEN p.log_start ELSE p.txns_start END
        RETURNING p.id, p.last_offset, u.low, u.high),
    segments AS (
        DELETE FROM queen.log_segments s USING moved m
        WHERE kind = 0 AND s.partition_id = ANY (ARRAY[m.id]) AND s.base_offset >= m.low AND s.base_offset < m.high),
    hashes AS (
        DELETE FROM queen.log_txns t USING moved m
        WHERE kind = 1 AND t.partition_id = ANY (ARRAY[m.id]) AND t.base_offset >= m.low AND t.base_offset < m.high
        RETURNING t.*),
    kept AS (
        INSERT INTO queen.spool_hashes (partition_id, base_offset, created_at, hashes, shifted_by)
        SELECT h.partition_id, h.base_offset, h.created_at, h.hashes, h.shifted_by FROM hashes h WHERE h.created_at <= kept_until
        ON CONFLICT DO NOTHING)
    SELECT m.id, m.last_offset < m.high FROM moved m;
END $$;
GRANT EXECUTE ON FUNCTION queen.trim_partitions TO PUBLIC;

-- src/store/staged/functions/ack.sql
CREATE OR REPLACE FUNCTION queen.ack_offset(lease_id text, partition_id text, log_offset bigint, status text DEFAULT 'completed',
    reason text DEFAULT NULL, delay_ms bigint DEFAULT NULL, keep_lease boolean DEFAULT false)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF (partition_id <> '' AND log_offset >= 0) IS NOT TRUE THEN
        RAISE EXCEPTION 'partition_id and log_offset must be the partitionId and the offset that a pop with details=true returned'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF current_setting('transaction_isolation') = 'read committed' THEN
        -- The block below costs a subtransaction.
        RETURN queen.ack_message(lease_id, NULL, status, reason, partition_id, delay_ms, keep_lease IS TRUE, log_offset);
    END IF;
    BEGIN
        RETURN queen.ack_message(lease_id, NULL, status, reason, partition_id, delay_ms, keep_lease IS TRUE, log_offset);
    EXCEPTION WHEN serialization_failure THEN
        PERFORM queen.refuse_isolation(SQLERRM);
    END;
END $$;
REVOKE ALL ON FUNCTION queen.ack_offset FROM PUBLIC;

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.ack_offsets(lease_ids text[], partition_ids text[], log_offsets bigint[])
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF (cardinality(lease_ids) = cardinality(log_offsets) AND cardinality(partition_ids) = cardinality(log_offsets)
        AND '' <> ALL (partition_ids) AND 0 <= ALL (log_offsets)) IS NOT TRUE THEN
        RAISE EXCEPTION 'the arrays must have the leaseId, the partitionId and the offset of each message, from a pop with details=true'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF current_setting('transaction_isolation') = 'read committed' THEN
        -- The block below costs a subtransaction.
        PERFORM queen.complete_offsets(lease_ids, partition_ids, log_offsets);
        RETURN;
    END IF;
    BEGIN
        PERFORM queen.complete_offsets(lease_ids, partition_ids, log_offsets);
    EXCEPTION WHEN serialization_failure THEN
        PERFORM queen.refuse_isolation(SQLERRM);
    END;
END $$;
REVOKE ALL ON FUNCTION queen.ack_offsets FROM PUBLIC;

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.complete_offsets(lease_ids text[], partition_ids text[], log_offsets bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    owner uuid := queen.caller_tenant();
    named record;
BEGIN
    FOR named IN
        WITH parts AS MATERIALIZED (
            SELECT queen.is_unordered_lease(lease) AS is_unordered, CASE WHEN queen.is_lease_id(lease) THEN lease::uuid END AS lease,
                   queen.unscramble(partition::uuid, (SELECT id_secret FROM queen.meta)) AS partition,
                   array_agg(DISTINCT log_offset) AS offsets
            FROM unnest(lease_ids, partition_ids, log_offsets) AS m (lease, partition, log_offset) GROUP BY m.lease, m.partition)
        SELECT is_unordered, array_agg(lease) AS leases, array_agg(partition) AS partitions, array_agg(log_offset) AS offsets
        FROM (SELECT is_unordered, lease, partition, unnest(offsets) AS log_offset FROM parts) m GROUP BY is_unordered ORDER BY is_unordered
    LOOP
        IF array_position(named.leases, NULL) IS NOT NULL THEN
            PERFORM queen.refuse_lease();
        ELSIF named.is_unordered THEN
            PERFORM queen.complete_deliveries(owner, named.leases, named.partitions, named.offsets);
        ELSE
            PERFORM queen.complete_cursors(owner, named.leases, named.partitions, named.offsets);
        END IF;
    END LOOP;
    PERFORM queen.ring();
END $$;
REVOKE ALL ON FUNCTION queen.complete_offsets FROM PUBLIC;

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
    SELECT array_agg(c.place) AS places, array_agg(w.high) AS targets, bool_and(c.place IS NOT NULL) AS is_leased,
           min(c.lease_expires_at) AS expires_at, bool_or(w.low <= c.committed) AS is_repeat,
           -- A conflating lease delivered only its last message.
           min(CASE WHEN w.high > c.batch_end THEN w.high
                    WHEN w.low < c.batch_end AND w.reader IN (SELECT id FROM owned WHERE conflation) THEN w.low END) AS unknown_offset
    INTO held
    -- Cursors are locked in the global lock order. The index is read backwards for the same reason as in queen.move_cursor.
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

    WITH moves AS MATERIALIZED (
        SELECT m.place, m.target, c.*, m.target >= c.batch_end AS is_over
        FROM unnest(held.places, held.targets) AS m (place, target),
            LATERAL (SELECT partition_id, group_id, worker_id, committed, batch_end, not_before FROM queen.log_consumers
                     WHERE ctid = m.place OFFSET 0) c),
    moved AS (
        UPDATE queen.log_consumers c SET
            committed = m.target, total_consumed = c.total_consumed + (m.target - c.committed), batch_retry_count = 0, last_error = NULL,
            attempts = CASE WHEN c.attempt_end > m.target THEN c.attempts END,
            attempt_start = CASE WHEN c.attempt_end > m.target THEN c.attempt_start END,
            attempt_end = CASE WHEN c.attempt_end > m.target THEN c.attempt_end END,
            batch_end = CASE WHEN NOT m.is_over THEN c.batch_end END,
            worker_id = CASE WHEN NOT m.is_over THEN c.worker_id END,
            lease_expires_at = CASE WHEN NOT m.is_over THEN c.lease_expires_at END,
            lease_acquired_at = CASE WHEN m.is_over THEN NULL WHEN c.not_before IS NULL THEN c.lease_acquired_at ELSE clock_timestamp() END,
            not_before = CASE WHEN NOT m.is_over THEN c.not_before END
        FROM moves m WHERE c.ctid = m.place),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
        SELECT partition_id, group_id, worker_id, is_over, false, CASE WHEN NOT is_over THEN not_before END, target - committed FROM moves)
    -- These rows let a later queen.ack(lease_id) complete the rest of a lease, so a lease without a rest needs none.
    INSERT INTO queen.settled_partitions
    SELECT e.worker_id, unnest(e.ended) FROM (SELECT worker_id, array_agg(partition_id) AS ended FROM moves WHERE is_over GROUP BY worker_id) e
    WHERE cardinality(e.ended) < (SELECT cardinality(l.partition_ids) FROM queen.leases l WHERE l.id = e.worker_id)
    ON CONFLICT DO NOTHING;
END $$;
REVOKE ALL ON FUNCTION queen.complete_cursors FROM PUBLIC;

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.complete_deliveries(owner uuid, leases uuid[], partitions bigint[], offsets bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    outcome record;
BEGIN
    WITH named AS MATERIALIZED (SELECT * FROM unnest(leases, partitions, offsets) AS m (lease, partition, log_offset)),
    -- A pop by label has a group on each of its queues.
    seen AS MATERIALIZED (
        SELECT l.lease, d.group_id, sum(d.messages) OVER (PARTITION BY l.lease) AS messages
        FROM (SELECT DISTINCT lease FROM named) l,
            LATERAL (SELECT group_id, count(*) AS messages FROM queen.deliveries WHERE lease_id = l.lease GROUP BY group_id
                     HAVING max(due_at) > clock_timestamp()) d
        WHERE (SELECT (SELECT tenant FROM queen.queues WHERE id = g.queue_id) FROM queen.consumer_groups g WHERE g.id = d.group_id) = owner),
    -- IS TRUE makes each of these lists a hash table. As a join, it could be scanned once for each row.
    finished AS (
        DELETE FROM queen.deliveries d
        WHERE d.lease_id = ANY (ARRAY(SELECT lease FROM seen)) AND ((d.lease_id, d.partition_id, d.log_offset) IN (TABLE named)) IS TRUE
        RETURNING d.lease_id, d.partition_id, d.group_id, d.due_at),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, completed)
        SELECT partition_id, group_id, lease_id, (lease_id, sum(count(*)) OVER (PARTITION BY lease_id)) IN (SELECT lease, messages FROM seen),
               false, count(*)
        FROM finished GROUP BY lease_id, partition_id, group_id)
    SELECT count(*) AS messages, min(due_at) AS expires_at,
           (SELECT count(DISTINCT lease) FROM seen) = (SELECT count(DISTINCT lease) FROM named) AS is_leased
    INTO outcome FROM finished;
    IF NOT outcome.is_leased OR outcome.expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    ELSIF outcome.messages < cardinality(offsets) THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at % of these offsets', cardinality(offsets) - outcome.messages
            USING ERRCODE = 'QL003';
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.complete_deliveries FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
CREATE OR REPLACE FUNCTION queen.refuse_isolation(error text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'use READ COMMITTED or a longer lease (leaseSeconds) if this repeats, because in % a renewal of the lease '
        'during the transaction makes its ack fail: %', upper(current_setting('transaction_isolation')), error
        USING ERRCODE = 'serialization_failure', HINT = 'Regent''s workers renew a lease after a third of its time.';
END $$;
REVOKE ALL ON FUNCTION queen.refuse_isolation FROM PUBLIC;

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

-- src/store/staged/functions/push.sql
CREATE OR REPLACE FUNCTION queen.cancel_timer(queue text, timer_key text)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owner uuid := queen.caller_tenant();
BEGIN
    IF coalesce(octet_length(timer_key), 0) NOT BETWEEN 1 AND 512 THEN
        PERFORM queen.refuse_value('timer_key must have 1 to 512 bytes');
    END IF;
    PERFORM queen.refuse_schedule(owner, queue, timer_key);
    INSERT INTO queen.staged_timers (tenant, queue, key) VALUES (owner, queue, timer_key);
    PERFORM queen.ring();
END $$;
REVOKE ALL ON FUNCTION queen.cancel_timer FROM PUBLIC;

-- src/store/staged/functions/push.sql
CREATE OR REPLACE FUNCTION queen.push_with_options(queue text, partitions text[], payloads text[], transaction_ids text[], options jsonb)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    owner uuid := queen.caller_tenant();
    called_at timestamptz := clock_timestamp();
    timer_key text := options ->> 'timerKey';
    unknown text;
    header_text text;
    delay_ms numeric;
    due_at timestamptz;
    pushed bigint;
BEGIN
    IF jsonb_typeof(options) <> 'object' THEN
        PERFORM queen.refuse_value('options must be a JSON object');
    END IF;
    IF options - '{delayMs,deliverAt,timerKey,headers}'::text[] <> '{}' THEN
        SELECT min(k) INTO unknown FROM jsonb_object_keys(options - '{delayMs,deliverAt,timerKey,headers}'::text[]) k;
        PERFORM queen.refuse_value(format('options.%s is unknown; the options are delayMs, deliverAt, timerKey and headers', left(unknown, 80)));
    END IF;
    IF options -> 'headers' <> 'null' THEN
        header_text := queen.checked_headers(options -> 'headers');
    END IF;
    delay_ms := queen.checked_delay(nullif(options -> 'delayMs', 'null'), nullif(options -> 'deliverAt', 'null'), called_at);
    IF timer_key IS NOT NULL THEN
        IF jsonb_typeof(options -> 'timerKey') <> 'string' OR octet_length(timer_key) NOT BETWEEN 1 AND 512 THEN
            PERFORM queen.refuse_value('options.timerKey must be a string of 1 to 512 bytes');
        ELSIF delay_ms IS NULL THEN
            PERFORM queen.refuse_value('options.timerKey requires delayMs or deliverAt');
        ELSIF cardinality(payloads) > 1 THEN
            PERFORM queen.refuse_value('options.timerKey names a single message; call queen.push for each');
        END IF;
        PERFORM queen.refuse_schedule(owner, queue, timer_key);
    END IF;
    IF coalesce(cardinality(payloads), cardinality(partitions), cardinality(transaction_ids), 0) = 0 THEN
        RETURN 0;
    ELSIF payloads IS NULL OR EXISTS (SELECT FROM unnest(payloads) p WHERE p IS NULL) THEN
        RAISE EXCEPTION 'payload must not be null' USING ERRCODE = 'not_null_violation';
    ELSIF EXISTS (SELECT FROM queen.queues q WHERE q.tenant = owner AND q.name = queue AND q.encryption_enabled) THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;

    IF delay_ms IS NULL THEN
        INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload, headers)
        SELECT owner, push_with_options.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json, header_text
        FROM unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
        ORDER BY m.nth;
    ELSE
        PERFORM queen.admit_timers(owner, queue, timer_key, payloads, delay_ms,
                                   CASE WHEN options ->> 'delayMs' IS NULL THEN 'deliverAt' ELSE 'delayMs' END);
        due_at := called_at + ceil(delay_ms * 1000)::float8 * interval '1 microsecond';
        -- The messages of one call are due a microsecond apart, which keeps their order. Generated keys sort by due time, because a
        -- listing applies staged timers in key order, and those that it applies can fire before the others are applied. Brokers
        -- deduplicate only the timers whose keys have this form (`staged_deduplicates` in src/store/timers.rs).
        INSERT INTO queen.staged_timers (tenant, queue, key, deliver_at, message_id, is_absolute, partition, transaction_id, payload, headers)
        SELECT owner, push_with_options.queue,
            coalesce(timer_key, 'push-' || to_char(d.at AT TIME ZONE INTERVAL '0', 'YYYYMMDDHH24MISSUS') || '-' || gen_random_uuid()),
            d.at, queen.timer_message_id(d.at, called_at), options ->> 'delayMs' IS NULL,
            coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json, header_text
        FROM unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
        CROSS JOIN LATERAL (SELECT due_at + (m.nth - 1) * interval '1 microsecond' AS at) d
        ORDER BY m.nth;
    END IF;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    PERFORM queen.ring();
    RETURN pushed;
END $$;
REVOKE ALL ON FUNCTION queen.push_with_options FROM PUBLIC;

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

-- src/store/staged/functions/push_checks.sql
CREATE OR REPLACE FUNCTION queen.refuse_schedule(owner uuid, queue_name text, timer_key text) RETURNS void
LANGUAGE plpgsql SET enable_indexscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF (SELECT repeat IS NOT NULL FROM queen.timers WHERE tenant = owner AND queue = queue_name AND key = timer_key
          AND row_id > coalesce((SELECT row_id FROM queen.deleted_names
                                 WHERE (tenant, kind, scope, key) = (owner, 'timers', queue_name, timer_key) ORDER BY row_id DESC LIMIT 1), -1)
        ORDER BY row_id DESC LIMIT 1) THEN
        RAISE EXCEPTION '"%" names a schedule of queue "%"; delayed jobs and schedules need different names', timer_key, queue_name
            USING ERRCODE = 'wrong_object_type', HINT = 'Choose another key. A schedule can be changed only over HTTP.';
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.refuse_schedule FROM PUBLIC;

-- src/store/staged/functions/roles.sql
CREATE OR REPLACE PROCEDURE queen.grant_ack(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    CALL queen.grant_push(role, tenant);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text), queen.ack(uuid), queen.ack(text, text, text, text, text), '
        'queen.ack(text, text, text, text, bigint, text), queen.ack(text, text, text, bigint, text), '
        'queen.ack(text, text, text, boolean, bigint, text, text), queen.ack_offset, queen.ack_offsets TO %s', role);
END $$;
REVOKE ALL ON PROCEDURE queen.grant_ack FROM PUBLIC;

-- src/store/staged/functions/roles.sql
CREATE OR REPLACE FUNCTION queen.require_tenant(client jsonb) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    own text := queen.caller_tenant();
    named text;
BEGIN
    FOREACH named IN ARRAY ARRAY[client ->> 'tenant',
        client -> 'claims' ->> (SELECT s.value ->> 'name' FROM queen.system_state s WHERE s.key = 'tenant_claim')]
    LOOP
        IF lower(named COLLATE "C") <> own THEN
            RAISE EXCEPTION 'the client acts for tenant %, but role "%" belongs to tenant %', left(named, 80), session_user, own
                USING ERRCODE = 'insufficient_privilege', HINT = 'Connect with a role of the client''s tenant. queen.grant_push assigns one.';
        END IF;
    END LOOP;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.require_tenant TO PUBLIC;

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

CREATE TRIGGER note_correction BEFORE UPDATE ON queen.clock FOR EACH ROW EXECUTE FUNCTION queen.note_clock_correction();

CREATE TRIGGER release_lease AFTER DELETE ON queen.staged_acks FOR EACH ROW
    WHEN (OLD.comes_again AND NOT OLD.is_over AND NOT OLD.keeps_lease AND queen.is_unordered_lease(OLD.worker_id::text))
    EXECUTE FUNCTION queen.release_after_staged_nack();

-- Every role that can acknowledge a message by its offset can also acknowledge a batch.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = 'queen.ack_offset'::regproc
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack_offsets TO %s', grantee);
    END LOOP;
END $$;
