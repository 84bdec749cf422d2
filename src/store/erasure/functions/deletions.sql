-- The deletions that an erasure makes.

-- Whether a row was written before a cutoff. A time in the future comes from a clock that was ahead, and so precedes the cutoff too. A NULL
-- cutoff covers everything.
CREATE OR REPLACE FUNCTION queen.precedes(written_at timestamptz, cutoff timestamptz) RETURNS boolean LANGUAGE sql
RETURN cutoff IS NULL OR written_at <= cutoff OR written_at > clock_timestamp();
GRANT EXECUTE ON FUNCTION queen.precedes TO PUBLIC;

-- Whether a dead letter belongs to a message or to a replayed copy of it.
CREATE OR REPLACE FUNCTION queen.is_letter_of(message_key text, transaction_id text, headers text) RETURNS boolean LANGUAGE sql STABLE
RETURN message_key IS NULL OR transaction_id = message_key
    OR strpos(headers, '"queen-original-transaction-id":' || to_json(message_key)::text) > 0;
GRANT EXECUTE ON FUNCTION queen.is_letter_of TO PUBLIC;

-- Deletes a batch of the staged rows, dead letters or timers that could still enter the log, or of the traces of deleted partitions.
-- Call it again with the returned `after` until that is NULL. A NULL partition_key or message_key matches every row.
CREATE OR REPLACE FUNCTION queen.erase_sources(owner uuid, queue_key text, partition_key text, message_key text, cutoff timestamptz,
                                    INOUT after text, OUT messages bigint, OUT dead_letters bigint, OUT timers bigint)
LANGUAGE plpgsql AS $$
DECLARE
    rows_max constant int := 1000;
    of_queue int;
    of_partition bigint;
    ids bigint[];
    letter_ids uuid[];
    keys text[];
    staged record;
BEGIN
    PERFORM set_config('lock_timeout', '500ms', true);
    SELECT id INTO of_queue FROM queen.queues WHERE tenant = owner AND name = queue_key FOR KEY SHARE;
    PERFORM queen.check_tenant(owner, false);
    after := coalesce(after, '');
    messages := 0;
    dead_letters := 0;
    timers := 0;

    -- Each call locks rows of one kind only, because a push that waits for one of them holds up the pushes to other queues.
    ids := ARRAY (SELECT id FROM (SELECT id FROM queen.staged_messages WHERE tenant = owner AND queue = queue_key
                    AND (partition_key IS NULL OR partition = partition_key) AND (message_key IS NULL OR transaction_id = message_key)
                    AND queen.precedes(staged_at, cutoff) LIMIT rows_max) staged ORDER BY id);
    IF ids <> '{}' THEN
        DELETE FROM queen.staged_messages WHERE id = ANY (ids);
        GET DIAGNOSTICS messages = ROW_COUNT;
        RETURN;
    END IF;

    FOR staged IN
        SELECT id, key, staged_at FROM queen.staged_timers WHERE tenant = owner AND queue = queue_key AND deliver_at IS NOT NULL
          AND (partition_key IS NULL OR partition = partition_key)
          AND (message_key IS NULL OR coalesce(transaction_id, message_id::text) = message_key)
          AND queen.precedes(staged_at, cutoff) ORDER BY key LIMIT rows_max
    LOOP
        -- The timer that this change has replaced must not come back.
        DELETE FROM queen.timers WHERE tenant = owner AND queue = queue_key AND key = staged.key AND updated_at <= staged.staged_at;
        DELETE FROM queen.staged_timers WHERE tenant = owner AND queue = queue_key AND key = staged.key AND id + 0 <= staged.id;
        timers := timers + FOUND::int;
    END LOOP;
    IF FOUND THEN
        RETURN;
    END IF;

    IF partition_key IS NULL THEN
        letter_ids := ARRAY (SELECT id FROM queen.dead_letters WHERE queue_id = of_queue AND queen.precedes(failed_at, cutoff)
                             ORDER BY failed_at, id LIMIT rows_max);
    ELSE
        SELECT id INTO of_partition FROM queen.log_partitions WHERE queue_id = of_queue AND name = partition_key;
        letter_ids := ARRAY (SELECT id FROM queen.dead_letters WHERE partition_id = of_partition
                               AND (queen.precedes(failed_at, cutoff) OR message_key IS NOT NULL
                                    AND (queen.precedes(message_created_at, cutoff) OR transaction_id <> message_key))
                               AND queen.is_letter_of(message_key, transaction_id, headers) LIMIT rows_max);
    END IF;
    IF letter_ids <> '{}' THEN
        DELETE FROM queen.dead_letters WHERE id = ANY (letter_ids);
        GET DIAGNOSTICS dead_letters = ROW_COUNT;
        RETURN;
    END IF;

    IF queen.erase_former_traces(owner, queue_key, partition_key, message_key) THEN
        RETURN;
    END IF;

    -- No index finds the timers of a partition, so each call reads one page of the queue's timers.
    keys := ARRAY (SELECT key FROM queen.timers WHERE tenant = owner AND queue = queue_key AND key > after ORDER BY key LIMIT 2 * rows_max);
    DELETE FROM queen.timers WHERE tenant = owner AND queue = queue_key AND key BETWEEN keys[1] AND keys[cardinality(keys)]
      AND (partition_key IS NULL OR partition = partition_key) AND (message_key IS NULL OR txn = message_key AND repeat IS NULL)
      AND queen.precedes(updated_at, cutoff);
    GET DIAGNOSTICS timers = ROW_COUNT;
    after := keys[2 * rows_max];
END $$;
GRANT EXECUTE ON FUNCTION queen.erase_sources TO PUBLIC;

-- Deletes a batch of one partition's rows from before the cutoff, and moves its cursors past them. The caller must have locked the
-- partition FOR UPDATE, which keeps out pushes and new cursors. `work` is the number of deleted rows, in which a large segment counts as
-- several. `released` lists the groups whose lease or retry delay has ended.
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

    -- A locked cursor is left for a later step, because an application that calls queen.ack can hold it for long.
    FOR c IN SELECT ctid, * FROM queen.log_consumers WHERE partition_id = p.id AND committed < last LOOP
        PERFORM FROM queen.log_consumers WHERE ctid = c.ctid FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            UPDATE queen.log_consumers SET committed = last,
                total_consumed = coalesce(total_consumed, committed + 1) + CASE WHEN handed_out > committed THEN least(handed_out, last) - committed ELSE 0 END,
                batch_retry_count = 0, attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL, not_before = NULL,
                batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, last_error = NULL,
                paused_until = CASE WHEN NOT queen.has_crash_pause(log_consumers) THEN paused_until END,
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

-- Deletes traces with their names, and corrects the totals.
CREATE OR REPLACE FUNCTION queen.delete_traces(ids uuid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    n record;
BEGIN
    FOR n IN
        WITH gone AS (DELETE FROM queen.traces WHERE id = ANY (ids) RETURNING id, tenant, created_at, transaction_id, names)
        SELECT id, tenant, created_at, transaction_id, name FROM gone, unnest(names) AS name ORDER BY name COLLATE "C"
    LOOP
        DELETE FROM queen.trace_names WHERE tenant = n.tenant AND name = n.name AND created_at = n.created_at AND trace_id = n.id;
        UPDATE queen.trace_totals SET trace_count = trace_count - 1, message_count = message_count - (NOT EXISTS (
            SELECT FROM queen.trace_names o
            WHERE queen.index_key(o.tenant) = n.tenant AND queen.index_key(md5(o.name)) = md5(n.name)
                AND queen.index_key(md5(o.transaction_id)) = md5(n.transaction_id)))::int
        WHERE tenant = n.tenant AND name = n.name;
        DELETE FROM queen.trace_totals WHERE tenant = n.tenant AND name = n.name AND trace_count <= 0;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.delete_traces TO PUBLIC;

-- Deletes a batch of the traces of deleted partitions that had this name. Returns whether there may be more.
CREATE OR REPLACE FUNCTION queen.erase_former_traces(owner uuid, queue_key text, partition_key text, message_key text) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    wire_ids constant uuid[] := ARRAY (
        SELECT wire_id FROM queen.former_partitions WHERE tenant = owner AND queue = queue_key AND partition = partition_key UNION ALL
        (SELECT wire_id FROM queen.former_partitions WHERE tenant = owner AND queue = queue_key AND partition_key IS NULL LIMIT 100));
    trace_ids constant uuid[] := ARRAY (
        SELECT t.id FROM unnest(wire_ids) AS w (id), LATERAL (
            SELECT id, tenant FROM queen.traces WHERE partition = w.id AND transaction_id = message_key UNION ALL
            SELECT id, tenant FROM queen.traces WHERE partition = w.id AND message_key IS NULL OFFSET 0) t
        WHERE t.tenant = owner LIMIT 100);
BEGIN
    IF trace_ids <> '{}' THEN
        PERFORM queen.delete_traces(trace_ids);
        RETURN true;
    END IF;
    DELETE FROM queen.former_partitions WHERE wire_id = ANY (wire_ids) AND message_key IS NULL;
    RETURN FOUND;
END $$;
GRANT EXECUTE ON FUNCTION queen.erase_former_traces TO PUBLIC;
