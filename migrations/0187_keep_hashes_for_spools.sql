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

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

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

-- END functions
