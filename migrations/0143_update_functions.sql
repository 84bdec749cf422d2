-- Only queen.ack calls these two, which get another parameter.
DROP FUNCTION queen.ack_message(text, text, text, text, text, bigint);
DROP FUNCTION queen.ack_delivery(uuid, uuid, bytea, text, text, bigint, bigint);

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/ack/functions/last_errors.sql
CREATE OR REPLACE FUNCTION queen.pack_error(log_offset bigint, is_encrypted boolean, body bytea) RETURNS bytea LANGUAGE sql IMMUTABLE
RETURN int8send(log_offset) || boolsend(is_encrypted IS TRUE) || coalesce(body, '');
GRANT EXECUTE ON FUNCTION queen.pack_error TO PUBLIC;

-- src/store/ack/functions/last_errors.sql
CREATE OR REPLACE FUNCTION queen.error_offset(error bytea) RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN ('x' || encode(substr(error, 1, 8), 'hex'))::bit(64)::bigint;
GRANT EXECUTE ON FUNCTION queen.error_offset TO PUBLIC;

-- src/store/ack/functions/last_errors.sql
CREATE OR REPLACE FUNCTION queen.error_body(error bytea) RETURNS bytea LANGUAGE sql IMMUTABLE
RETURN CASE WHEN get_byte(error, 8) < 2 THEN nullif(substr(error, 10), '') END;
GRANT EXECUTE ON FUNCTION queen.error_body TO PUBLIC;

-- src/store/ack/functions/last_errors.sql
CREATE OR REPLACE FUNCTION queen.unless_removed(part bigint, error bytea) RETURNS bytea LANGUAGE plpgsql STRICT AS $$
BEGIN
    PERFORM FROM queen.group_replays WHERE partition_id = part AND log_offset = queen.error_offset(error) AND group_name = '';
    RETURN CASE WHEN NOT FOUND THEN error END;
END $$;
GRANT EXECUTE ON FUNCTION queen.unless_removed TO PUBLIC;

-- src/store/ack/functions/last_errors.sql
CREATE OR REPLACE FUNCTION queen.set_error(part bigint, reader int, error bytea, lease uuid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    target constant bigint := queen.error_offset(error);
    placeholder constant bytea := int8send(target) || decode('02', 'hex') || uuid_send(lease);
    address tid;
BEGIN
    SELECT ctid INTO address FROM queen.deliveries WHERE partition_id = part AND group_id = reader AND log_offset = target
    LIMIT 1 FOR UPDATE SKIP LOCKED;
    IF FOUND THEN
        UPDATE queen.deliveries SET last_error = queen.unless_removed(part, error)
        WHERE ctid = address AND (lease IS NULL OR last_error = placeholder);
        RETURN;
    END IF;
    SELECT ctid INTO address FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
    UPDATE queen.log_consumers SET last_error = queen.unless_removed(part, error)
    WHERE ctid = address AND (lease IS NULL OR last_error = placeholder);
END $$;
GRANT EXECUTE ON FUNCTION queen.set_error TO PUBLIC;

-- src/store/ack/functions/last_errors.sql
CREATE OR REPLACE FUNCTION queen.keep_error(part bigint, reader int, target bigint, lease uuid, reason text, encrypts boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    error bytea;
BEGIN
    reason := regexp_replace(left(nullif(reason, ''), 1000), format('[%s-%s%s-%s]', chr(1), chr(8), chr(11), chr(31)), ' ', 'g');
    WHILE octet_length(reason) > 1000 LOOP
        reason := left(reason, -((octet_length(reason) - 997) / 4));
    END LOOP;
    error := queen.pack_error(target, false, convert_to(to_json(reason)::text, 'UTF8'));
    IF encrypts AND reason IS NOT NULL THEN
        UPDATE queen.staged_acks SET last_error = error
        WHERE ctid = (SELECT ctid FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) ORDER BY id DESC LIMIT 1);
        error := int8send(target) || decode('02', 'hex') || uuid_send(lease);
    END IF;
    PERFORM queen.set_error(part, reader, error, NULL);
END $$;
REVOKE ALL ON FUNCTION queen.keep_error FROM PUBLIC;

-- src/store/admin/functions/jobs.sql
CREATE OR REPLACE FUNCTION queen.change_job(part bigint, reader int, target bigint, lease uuid, gives_up boolean,
    OUT outcome text, OUT partitions bigint[], OUT groups int[])
LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
    conflates boolean;
    first bigint;
    c record;
    d record;
BEGIN
    outcome := 'gone';
    partitions := ARRAY[part];
    groups := ARRAY[reader];
    SELECT conflation INTO conflates FROM queen.consumer_groups WHERE id = reader AND (NOT fenced OR queen.check_queue(queue_id));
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
        ELSIF d.lease_id IS NULL THEN
            UPDATE queen.deliveries SET started_at = least(started_at, at), due_at = least(due_at, at) WHERE ctid = d.ctid;
        END IF;
        IF d.is_live THEN
            PERFORM FROM queen.deliveries WHERE lease_id = lease FOR UPDATE NOWAIT;
            WITH released AS (
                UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = at, due_at = at WHERE lease_id = lease
                RETURNING partition_id, group_id)
            SELECT array_agg(partition_id), array_agg(group_id) INTO partitions, groups
            FROM (SELECT * FROM released UNION SELECT part, reader ORDER BY 1, 2) cursors;
        END IF;
        PERFORM queen.note_due(u.partition_id, u.group_id, at) FROM unnest(partitions, groups) AS u (partition_id, group_id);
    ELSIF c.lease_expires_at > at AND c.worker_id IS DISTINCT FROM lease THEN
        RETURN;
    ELSIF gives_up THEN
        first := greatest(c.committed + 1, (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1));
        IF NOT conflates AND target > first + cardinality(queen.hidden_offsets(part, reader, first, target - 1)) THEN
            outcome := 'behind';
            RETURN;
        END IF;
        UPDATE queen.log_consumers SET committed = target, total_consumed = total_consumed + (target - committed), batch_retry_count = 0,
            attempts = CASE WHEN attempt_end > target THEN attempts END, attempt_start = CASE WHEN attempt_end > target THEN attempt_start END,
            attempt_end = CASE WHEN attempt_end > target THEN attempt_end END, last_error = NULL,
            released_end = greatest(released_end, batch_end),
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL
        WHERE ctid = c.ctid;
    -- An expired lease stays, because the next claim counts it against maxDeliveries.
    ELSIF c.worker_id IS NULL OR c.lease_expires_at > at THEN
        UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end),
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL
        WHERE ctid = c.ctid;
    END IF;
    outcome := 'done';
EXCEPTION WHEN lock_not_available THEN
    outcome := 'locked';
END $$;
GRANT EXECUTE ON FUNCTION queen.change_job TO PUBLIC;

-- src/store/catalog/functions/new_rows.sql
CREATE OR REPLACE FUNCTION queen.reject_duplicate_keys() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    IF TG_TABLE_NAME = 'log_partitions' THEN
        PERFORM queen.lock_partition_keys(array_agg(n.queue_id), array_agg(n.name), NULL, NULL, NULL) FROM inserted n;
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.log_partitions p WHERE p.queue_id = n.queue_id AND p.name = n.name) > 1
           OR (SELECT count(*) FROM queen.log_partitions p WHERE p.id = n.id) > 1;
    ELSE
        PERFORM queen.lock_cursor_keys(array_agg(n.partition_id), array_agg(n.group_id)) FROM inserted n;
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.log_consumers c WHERE c.partition_id = n.partition_id AND c.group_id = n.group_id) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    PERFORM set_config('queen.locks_keys', '', true);
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.reject_duplicate_keys TO PUBLIC;

-- src/store/catalog/functions/positions.sql
CREATE OR REPLACE FUNCTION queen.last_skipped(partition bigint, log_start bigint, last_offset bigint, since timestamptz, seen pg_snapshot)
RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    skipped bigint := log_start - 1;
    ahead   bigint := last_offset + 1;
    look_at bigint := last_offset;
    segment record;
BEGIN
    WHILE skipped + 1 < ahead LOOP
        SELECT s.base_offset AS first, s.base_offset + s.message_count - 1 AS last, s.created_at < since
            AND (seen IS NULL OR s.created_at < since - interval '1 minute' OR pg_visible_in_snapshot(s.writer, seen)) AS is_skipped
        INTO segment FROM queen.log_segments s
        WHERE s.partition_id = partition AND s.base_offset <= look_at ORDER BY s.base_offset DESC LIMIT 1;
        IF NOT FOUND THEN
            RETURN skipped;
        ELSIF NOT segment.is_skipped THEN
            ahead := segment.first;
        ELSIF look_at = last_offset THEN
            RETURN segment.last;
        ELSE
            skipped := greatest(segment.last, look_at);
        END IF;
        look_at := skipped + (ahead - skipped) / 2;
    END LOOP;
    RETURN skipped;
END $$;
GRANT EXECUTE ON FUNCTION queen.last_skipped(bigint, bigint, bigint, timestamptz, pg_snapshot) TO PUBLIC;

-- src/store/catalog/functions/queues.sql
CREATE OR REPLACE FUNCTION queen.default_tenant() RETURNS uuid LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN '00000000-0000-0000-0000-000000000001'::uuid;
GRANT EXECUTE ON FUNCTION queen.default_tenant TO PUBLIC;

-- src/store/catalog/functions/queues.sql
CREATE OR REPLACE FUNCTION queen.record_queue_deletion() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO queen.deleted_queues (tenant, name, deleted_at, snapshot, had_profile)
    VALUES (OLD.tenant, OLD.name, clock_timestamp(), pg_current_snapshot(), OLD.profile IS NOT NULL)
    ON CONFLICT (tenant, name) DO UPDATE SET deleted_at = excluded.deleted_at, snapshot = excluded.snapshot, had_profile = excluded.had_profile;
    DELETE FROM queen.deleted_queues WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.deleted_queues WHERE deleted_at < now() - interval '1 year'
        ORDER BY deleted_at LIMIT 10 FOR UPDATE SKIP LOCKED));
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.record_queue_deletion FROM PUBLIC;

-- src/store/catalog/functions/subscriptions.sql
CREATE OR REPLACE FUNCTION queen.register_label_groups() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, snapshot, registered_at, conflation, subscription_snapshot)
    SELECT DISTINCT ON (s.group_name) NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at
             WHEN TG_OP = 'INSERT' THEN NEW.created_at - interval '1 minute' ELSE clock_timestamp() END,
        CASE WHEN TG_OP = 'UPDATE' THEN pg_current_snapshot() END, clock_timestamp(), s.conflation,
        CASE WHEN TG_OP = 'INSERT' THEN queen.subscription_snapshot(NEW.tenant, NEW.name, NEW.namespace, NEW.task, s.group_name) END
    FROM (VALUES (NEW.namespace, ''), ('', NEW.task), (NEW.namespace, NEW.task)) AS label (namespace, task)
    JOIN queen.label_subscriptions s
      ON s.tenant = NEW.tenant AND s.namespace = label.namespace AND s.task = label.task
    WHERE s.seen_at > clock_timestamp() - interval '10 minutes'
      AND (SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id = NEW.id AND g.name = s.group_name) IS NULL
    ORDER BY s.group_name, s.seen_at
    ON CONFLICT (queue_id, name) DO NOTHING;
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.register_label_groups TO PUBLIC;

-- src/store/clock/functions/ages.sql
CREATE OR REPLACE FUNCTION queen.aged_from(created_at timestamptz, row_xmin xid) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    newest bigint := pg_snapshot_xmax(pg_current_snapshot())::text::bigint;
    row_writer xid8 := greatest(newest - ((newest - row_xmin::text::bigint) & 4294967295), 0)::text::xid8;
BEGIN
    RETURN least(created_at, statement_timestamp(),
        (SELECT m.at FROM queen.clock_marks m WHERE m.writer > row_writer AND m.xmin = m.writer::xid ORDER BY m.writer LIMIT 1));
END $$;
GRANT EXECUTE ON FUNCTION queen.aged_from TO PUBLIC;

-- src/store/erasure/functions/deletions.sql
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
    ids := ARRAY (SELECT id FROM queen.staged_messages WHERE id > 0 AND tenant = owner AND queue = queue_key
                    AND (partition_key IS NULL OR partition = partition_key) AND (message_key IS NULL OR transaction_id = message_key)
                    AND queen.precedes(staged_at, cutoff) ORDER BY id LIMIT rows_max);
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

-- src/store/erasure/functions/deletions.sql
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

-- src/store/erasure/functions/erasures.sql
CREATE OR REPLACE FUNCTION queen.begin_erasure(erasure uuid, owner uuid, queue_key text, partition_key text, message_key text)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('lock_timeout', '500ms', true);
    -- A tenant move waits for the transactions that have locked rows of this table.
    PERFORM FROM queen.queues WHERE tenant = owner AND name = queue_key FOR KEY SHARE;
    PERFORM queen.check_tenant(owner, false);
    DELETE FROM queen.erasures WHERE ctid = ANY (ARRAY (
        SELECT ctid FROM queen.erasures WHERE phase = CASE WHEN message_key IS NULL THEN 'done' ELSE 'removed' END
          AND erased_at < now() - CASE WHEN message_key IS NULL THEN interval '1 year' ELSE interval '7 days' END
        ORDER BY erased_at LIMIT 10 FOR UPDATE SKIP LOCKED));
    -- The new row makes earlier ones redundant, unless a request is still waiting for their counts.
    DELETE FROM queen.erasures WHERE message_key IS NULL AND ctid = ANY (ARRAY (
        SELECT ctid FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition = partition_key UNION ALL
        SELECT ctid FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition IS NULL AND partition_key IS NULL LIMIT 1000))
      AND stepped_at IS NULL AND now() - erased_at > interval '10 minutes';
    IF message_key IS NULL THEN
        PERFORM queen.await_history_writes(owner, queue_key);
    END IF;
    PERFORM pg_advisory_xact_lock(1380404580, hashtext(owner::text));
    INSERT INTO queen.erasures (id, tenant, queue, partition, txn, phase)
    VALUES (erasure, owner, queue_key, partition_key, message_key, CASE WHEN message_key IS NULL THEN 'sources' ELSE 'message' END);
END $$;
GRANT EXECUTE ON FUNCTION queen.begin_erasure TO PUBLIC;

-- src/store/erasure/functions/erasures.sql
CREATE OR REPLACE FUNCTION queen.step_erasure(erasure uuid, is_awaited boolean, listed bigint[], wire_ids uuid[], OUT e queen.erasures,
                                   OUT of_queue int, OUT has_progressed boolean, OUT released_partitions bigint[], OUT released_groups int[])
LANGUAGE plpgsql AS $$
DECLARE
    pending_max constant int := 200;
    rows_left bigint := 2000;
    done record;
    page record;
    address tid;
    awaited bigint := listed[1 + floor(random() * cardinality(listed))];
    -- A step that waits for locks must not keep its other partitions locked for long.
    deadline timestamptz;
BEGIN
    released_partitions := '{}';
    released_groups := '{}';
    SELECT * INTO e FROM queen.erasures WHERE id = erasure FOR UPDATE;
    SELECT id INTO of_queue FROM queen.queues WHERE tenant = e.tenant AND name = e.queue FOR KEY SHARE;
    PERFORM queen.check_tenant(e.tenant, false);
    has_progressed := e.phase <> 'log' OR listed <> e.pending;

    IF e.phase = 'sources' THEN
        SELECT * INTO done FROM queen.erase_sources(e.tenant, e.queue, e.partition, NULL, e.erased_at, e.after);
        e.messages := e.messages + done.messages;
        e.dead_letters := e.dead_letters + done.dead_letters;
        e.timers := e.timers + done.timers;
        e.after := done.after;
        e.phase := CASE WHEN e.after IS NULL THEN 'log' ELSE e.phase END;
        -- A later cutoff also covers the timers that fired, and the messages that were stored or replayed, during this phase.
        IF e.phase = 'log' AND is_awaited THEN
            SELECT clock_timestamp(), pg_current_snapshot() INTO e.erased_at, e.snapshot;
        END IF;
    ELSIF NOT has_progressed THEN
        -- A busy partition is nearly always locked, so each step queues for one partition before it holds any.
        BEGIN
            PERFORM set_config('lock_timeout', '500ms', true);
            PERFORM FROM queen.log_partitions WHERE id BETWEEN awaited AND awaited ORDER BY id DESC LIMIT 1 FOR UPDATE;
        EXCEPTION WHEN lock_not_available THEN
        END;
        PERFORM set_config('lock_timeout', '100ms', true);
        deadline := clock_timestamp() + interval '50 milliseconds';
        FOR n IN 1..cardinality(listed) LOOP
            EXIT WHEN rows_left <= 0 OR has_progressed AND clock_timestamp() > deadline;
            SELECT ctid INTO address FROM queen.log_partitions WHERE id BETWEEN listed[n] AND listed[n]
            ORDER BY id DESC LIMIT 1 FOR UPDATE SKIP LOCKED;
            IF FOUND THEN
                done := queen.erase_from_partition(e, address, wire_ids[n], rows_left);
                rows_left := rows_left - done.work;
                e.messages := e.messages + done.messages;
                e.dead_letters := e.dead_letters + done.dead_letters;
                released_groups := released_groups || done.released;
                released_partitions := released_partitions || array_fill(listed[n], ARRAY[cardinality(done.released)]);
                has_progressed := has_progressed OR done.work > 0;
                CONTINUE WHEN NOT done.is_finished;
            ELSE
                CONTINUE WHEN EXISTS (SELECT FROM queen.log_partitions WHERE id = listed[n]);
            END IF;
            e.pending := array_remove(e.pending, listed[n]);
            e.partitions := e.partitions + 1;
            has_progressed := true;
        END LOOP;
    END IF;

    IF e.phase = 'log' THEN
        SELECT array_agg(id) AS ids, max(name) AS last INTO page FROM (
            SELECT id, name FROM queen.log_partitions WHERE queue_id = of_queue AND name = e.partition AND e.after IS NULL
            UNION ALL
            (SELECT id, name FROM queen.log_partitions WHERE queue_id = of_queue AND e.partition IS NULL AND name >= coalesce(e.after, '')
               AND name IS DISTINCT FROM e.after ORDER BY name LIMIT pending_max - cardinality(e.pending))) p;
        e.pending := e.pending || page.ids;
        e.after := coalesce(page.last, e.after);
        e.phase := CASE WHEN e.pending = '{}' THEN 'done' ELSE e.phase END;
    END IF;
    UPDATE queen.erasures SET erased_at = e.erased_at, snapshot = e.snapshot, phase = e.phase, after = e.after, pending = e.pending,
        stepped_at = CASE WHEN e.phase <> 'done' THEN clock_timestamp() END,
        history_from = CASE WHEN e.phase = 'done' THEN coalesce(e.history_from, clock_timestamp()) END,
        partitions = e.partitions, messages = e.messages, dead_letters = e.dead_letters, timers = e.timers
    WHERE id = erasure;
END $$;
GRANT EXECUTE ON FUNCTION queen.step_erasure TO PUBLIC;

-- src/store/erasure/functions/history.sql
CREATE OR REPLACE FUNCTION queen.await_history_writes(owner uuid, queue_key text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT history_seconds IS NOT NULL FROM queen.queues WHERE tenant = owner AND name = queue_key) THEN
        PERFORM pg_advisory_xact_lock(1380404581, 0);
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.await_history_writes TO PUBLIC;

-- src/store/erasure/functions/history.sql
CREATE OR REPLACE FUNCTION queen.erased_history(parts bigint[], since timestamptz)
RETURNS TABLE (part bigint, id_hashes bytea[], until timestamptz) LANGUAGE plpgsql ROWS 10 AS $$
DECLARE
    e record;
    of_queue int;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404581, 0);
    FOR e IN
        SELECT *, history_from AS ends_at FROM queen.erasures WHERE history_from >= since UNION ALL
        SELECT *, 'infinity' FROM queen.erasures WHERE phase IN ('sources', 'log', 'message')
    LOOP
        IF e.txn IS NOT NULL THEN
            RETURN QUERY SELECT e.partition_id, e.hashes, e.ends_at WHERE e.hashes IS NOT NULL AND e.partition_id = ANY (parts);
        -- An end in the future comes from a wrong clock.
        ELSIF e.phase <> 'done' OR e.ends_at <= clock_timestamp() THEN
            of_queue := (SELECT id FROM queen.queues WHERE tenant = e.tenant AND name = e.queue);
            RETURN QUERY SELECT p.id, NULL::bytea[], e.ends_at FROM (
                SELECT id FROM queen.log_partitions WHERE queue_id = of_queue AND name = e.partition UNION ALL
                SELECT u.id FROM unnest(parts) AS u (id)
                WHERE e.partition IS NULL AND (SELECT queue_id FROM queen.log_partitions WHERE id = u.id) = of_queue) p;
        END IF;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.erased_history TO PUBLIC;

-- src/store/erasure/functions/history.sql
CREATE OR REPLACE FUNCTION queen.erase_records(erasure uuid, part bigint, wire_id uuid, message_key text, id_hash bytea) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    e record;
BEGIN
    UPDATE queen.erasures SET hashes = array_append(array_remove(hashes, id_hash), id_hash), partition_id = coalesce(partition_id, part)
    WHERE id = erasure RETURNING tenant, queue INTO e;
    PERFORM queen.delete_traces(ARRAY (SELECT id FROM queen.traces WHERE partition = wire_id AND transaction_id = message_key AND tenant = e.tenant));
    PERFORM queen.await_history_writes(e.tenant, e.queue);
    DELETE FROM queen.message_events WHERE partition_id = part AND hash = id_hash;
END $$;
GRANT EXECUTE ON FUNCTION queen.erase_records TO PUBLIC;

-- src/store/erasure/functions/messages.sql
CREATE OR REPLACE FUNCTION queen.hide_message(part bigint, target bigint, OUT released int[], OUT dead_letters bigint) LANGUAGE plpgsql AS $$
DECLARE
    stored_from constant bigint := (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1);
BEGIN
    -- The retry state belongs to the first message that the group can receive, or with conflation to the last that it has received.
    WITH reset AS (
        UPDATE queen.log_consumers c SET batch_retry_count = 0, not_before = NULL
        WHERE partition_id = part AND committed < target AND (batch_retry_count > 0 OR not_before IS NOT NULL)
          AND queen.hidden_offsets(part, group_id, target, target) = '{}'
          AND CASE WHEN (SELECT conflation FROM queen.consumer_groups WHERE id = group_id) THEN attempt_end = target
                   ELSE target = greatest(committed + 1, stored_from)
                       + cardinality(queen.hidden_offsets(part, group_id, greatest(committed + 1, stored_from), target - 1)) END
        RETURNING group_id),
    -- A live lease stays, so that its consumer can still acknowledge the whole batch.
    finished AS (
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT d.ctid FROM queen.log_consumers c, LATERAL (
                SELECT ctid FROM queen.deliveries WHERE partition_id = part AND group_id = c.group_id AND log_offset = target
                  AND (lease_id IS NULL OR due_at <= clock_timestamp()) OFFSET 0) d
            WHERE c.partition_id = part))
        RETURNING group_id)
    SELECT ARRAY (SELECT * FROM reset UNION SELECT * FROM finished) INTO released;

    UPDATE queen.log_consumers SET last_error = NULL WHERE partition_id = part AND queen.error_offset(last_error) = target;
    UPDATE queen.deliveries SET last_error = NULL WHERE ctid = ANY (ARRAY (
        SELECT (SELECT ctid FROM queen.deliveries WHERE partition_id = part AND group_id = c.group_id AND log_offset = target
                  AND last_error IS NOT NULL LIMIT 1)
        FROM queen.log_consumers c WHERE c.partition_id = part));

    INSERT INTO queen.group_replays (partition_id, log_offset, group_name, leased_to, lease_ids)
    SELECT part, target, '', array_agg(group_id), array_agg(worker_id) FROM queen.log_consumers
    WHERE partition_id = part AND target BETWEEN committed + 1 AND batch_end AND lease_expires_at > now()
      AND queen.hidden_offsets(part, group_id, target, target) = '{}'
    ON CONFLICT (partition_id, log_offset) DO UPDATE
    SET group_name = '', leased_to = excluded.leased_to, lease_ids = excluded.lease_ids, noted_at = now(), check_at = now();

    DELETE FROM queen.staged_letters WHERE id = ANY (ARRAY (
        SELECT id FROM queen.staged_letters WHERE partition_id = part AND log_offset = target ORDER BY id));
    DELETE FROM queen.dead_letters WHERE partition_id = part AND log_offset = target;
    GET DIAGNOSTICS dead_letters = ROW_COUNT;
END $$;
GRANT EXECUTE ON FUNCTION queen.hide_message TO PUBLIC;

-- src/store/functions/names.sql
CREATE OR REPLACE FUNCTION queen.reject_duplicate_names() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('names of ' || n.tenant, 0)) FROM (SELECT DISTINCT tenant FROM inserted ORDER BY 1) n;
    IF TG_TABLE_NAME = 'kv' THEN
        PERFORM FROM inserted n WHERE (SELECT count(*) FROM queen.kv k WHERE k.tenant = n.tenant AND k.ns = n.ns AND k.key = n.key) > 1;
    ELSE
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.timers t WHERE t.tenant = n.tenant AND t.queue = n.queue AND t.key = n.key) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.reject_duplicate_names TO PUBLIC;

-- src/store/messages/functions/append_shared.sql
CREATE OR REPLACE FUNCTION queen.append_shared(
    ids bigint[], hints text[], bases bigint[], counts int[], last_writes timestamptz[], last_ids uuid[], sizes int[], bodies bytea[],
    keys bytea[], dated_froms timestamptz[], dated_untils timestamptz[], not_before timestamptz, queue_ids int[], windows int[],
    encryptions boolean[], first_ids uuid[], shifts_max bigint[], list_max bigint)
RETURNS TABLE (nth int, address tid, shift bigint, stored_at timestamptz, previous_at timestamptz, other_hashes bytea[], other_dated boolean[])
LANGUAGE plpgsql ROWS 10 AS $$
DECLARE
    addresses constant tid[] := ARRAY (
        SELECT coalesce(
            (SELECT ctid FROM queen.log_partitions WHERE ctid BETWEEN u.hint AND u.hint AND id + 0 = u.id FOR NO KEY UPDATE),
            (SELECT ctid FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id ORDER BY id DESC LIMIT 1 FOR NO KEY UPDATE))
        FROM (SELECT unnest(ids), unnest(hints)::tid) AS u (id, hint));
    clock constant timestamptz := clock_timestamp();
BEGIN
    RETURN QUERY WITH written AS (
        UPDATE queen.log_partitions l
        SET last_offset = l.last_offset + u.count, last_id = u.last_id, last_write_at = p.at, created_at = coalesce(l.created_at, l.last_write_at)
        FROM (
            SELECT generate_series(1, cardinality(ids)), unnest(addresses), unnest(bases), unnest(counts), unnest(last_writes), unnest(first_ids),
                unnest(last_ids), unnest(sizes), unnest(bodies), unnest(keys), unnest(dated_froms), unnest(dated_untils), unnest(shifts_max)
        ) AS u (nth, address, base, count, written_at, first_id, last_id, bytes, frames, hashes, dated_from, dated_until, shift_max),
        LATERAL (
            SELECT id, last_write_at, last_offset + 1 - u.base AS shift, windows[array_position(queue_ids, queue_id)] <> 0 AS deduplicates,
                -- Messages must sort by (millisecond, id).
                greatest(clock, CASE WHEN last_offset < u.base OR last_id < u.first_id THEN last_write_at
                                     ELSE date_trunc('milliseconds', last_write_at) + interval '1 millisecond' END) AS at
            FROM queen.log_partitions WHERE ctid = u.address OFFSET 0) p,
        LATERAL (
            SELECT array_agg(t.hashes) AS hashes, array_agg(t.dated) AS dated, string_agg(t.hashes, '') AS packed
            FROM (SELECT hashes, dated FROM queen.log_txns
                  WHERE p.shift BETWEEN 1 AND u.shift_max AND partition_id = p.id AND base_offset >= u.base ORDER BY base_offset) t) o
        WHERE l.ctid = u.address AND statement_timestamp() >= not_before
          AND cardinality(queue_ids) = cardinality(ARRAY (
              SELECT 1 FROM queen.queues WHERE id = ANY (queue_ids) AND NOT fenced
                AND dedup_window_seconds = windows[array_position(queue_ids, id)] AND encryption_enabled = encryptions[array_position(queue_ids, id)]))
          AND CASE
              WHEN p.shift = 0 THEN p.last_write_at = u.written_at
              -- There are too many newer hashes, or some have been deleted.
              WHEN octet_length(o.packed) IS DISTINCT FROM 16 * p.shift THEN false
              -- A failover has replaced the last message that the broker knows.
              WHEN u.written_at IS DISTINCT FROM (
                  SELECT t.created_at FROM queen.log_txns t WHERE t.partition_id = p.id AND t.base_offset < u.base
                  ORDER BY t.base_offset DESC LIMIT 1) THEN false
              -- The times of a very busy partition must not run away from the clock. The broker can replace the ids instead.
              WHEN p.at > greatest(p.last_write_at, clock + interval '5 milliseconds') THEN false
              -- The hashes are compared even without deduplication, because a retry may have stored these very messages. For a few of
              -- them, searching the bytes is faster than hashing.
              WHEN u.count <= 16 THEN NOT EXISTS (
                  SELECT FROM generate_series(1, 16 * u.count, 16) i WHERE position(substring(u.hashes FROM i FOR 16) IN o.packed) > 0)
              ELSE NOT EXISTS (
                  SELECT substring(u.hashes FROM generate_series(1, 16 * u.count, 16) FOR 16)
                  INTERSECT
                  SELECT substring(o.packed FROM generate_series(1, octet_length(o.packed), 16) FOR 16))
          END
        RETURNING u.nth, l.ctid AS address, l.id, l.queue_id, l.log_start, l.txns_start, u.base + p.shift AS base, u.count, u.bytes, u.frames,
            u.hashes, coalesce(p.at BETWEEN u.dated_from AND u.dated_until, false) AS dated, p.shift, p.at, p.last_write_at AS previous_at,
            CASE WHEN p.deduplicates THEN o.hashes END AS other_hashes, CASE WHEN p.deduplicates THEN o.dated END AS other_dated),
    segments AS (
        INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
        SELECT id, base, at, count, bytes, frames FROM written),
    txns AS (
        INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated, shifted_by)
        SELECT id, base, at, hashes, dated, nullif(w.shift, 0) FROM written w),
    -- Registers the partitions that had no segments (kind 0) or no hashes (kind 1) for retention.
    listed AS (
        INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
        SELECT k.kind, w.queue_id, clock, array_agg(w.id)
        FROM written w JOIN (VALUES (0), (1)) AS k (kind) ON w.base <= CASE k.kind WHEN 0 THEN w.log_start ELSE w.txns_start END
        GROUP BY k.kind, w.queue_id, w.nth / list_max)
    SELECT w.nth, w.address, w.shift, w.at, w.previous_at, w.other_hashes, w.other_dated FROM written w;
END $$;
GRANT EXECUTE ON FUNCTION queen.append_shared TO PUBLIC;

-- src/store/messages/functions/group_replays.sql
CREATE OR REPLACE FUNCTION queen.hidden_offsets(partition_id bigint, group_id int, low bigint, high bigint) RETURNS bigint[]
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    IF low > high THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(
        SELECT r.log_offset FROM queen.group_replays r
        WHERE r.partition_id = hidden_offsets.partition_id AND r.log_offset BETWEEN low AND high
          AND r.group_name <> (SELECT g.name FROM queen.consumer_groups g WHERE g.id = hidden_offsets.group_id)
          AND (r.lease_ids IS NULL OR (SELECT c.worker_id = ANY (r.lease_ids) AND c.lease_expires_at > now() FROM queen.log_consumers c
                                       WHERE c.partition_id = r.partition_id AND c.group_id = hidden_offsets.group_id LIMIT 1) IS NOT TRUE)
        ORDER BY r.log_offset);
END $$;
GRANT EXECUTE ON FUNCTION queen.hidden_offsets TO PUBLIC;

-- src/store/messages/functions/scan_marks.sql
CREATE OR REPLACE FUNCTION queen.delete_scan_mark() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.scan_marks WHERE group_id = OLD.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_scan_mark FROM PUBLIC;

-- src/store/messages/functions/scan_marks.sql
CREATE OR REPLACE FUNCTION queen.note_older_seek() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO queen.older_seeks (writer) VALUES (pg_current_xact_id()) ON CONFLICT (one) DO UPDATE SET writer = excluded.writer;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.note_older_seek FROM PUBLIC;

-- src/store/pop/functions/allowances.sql
CREATE OR REPLACE FUNCTION queen.live_leases(reader int, at timestamptz, INOUT partitions bigint[], INOUT leases uuid[], OUT slots bigint)
LANGUAGE plpgsql STABLE AS $$
BEGIN
    SELECT coalesce(array_agg(partition), '{}'), coalesce(array_agg(lease), '{}'), coalesce(sum(held), 0) INTO partitions, leases, slots
    FROM (SELECT partition, lease, CASE WHEN ordered_partition IS NULL
              THEN (SELECT count(*) FROM queen.deliveries WHERE lease_id = lease AND group_id + 0 = reader AND coalesce(due_at, at) > at)
              ELSE (SELECT (worker_id = lease AND lease_expires_at > at)::int FROM queen.log_consumers
                    WHERE partition_id = partition AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) END AS held
          FROM (SELECT lease, CASE WHEN NOT queen.is_unordered_lease(lease::text) THEN partition END AS ordered_partition,
                       min(partition) AS partition
                FROM unnest(partitions, leases) AS u (partition, lease) GROUP BY 1, 2) u OFFSET 0) l
    WHERE held > 0;
END $$;
GRANT EXECUTE ON FUNCTION queen.live_leases TO PUBLIC;

-- src/store/pop/functions/allowances.sql
CREATE OR REPLACE FUNCTION queen.update_allowance(reader int, concurrency_max int, rate_max int, partitions bigint[], leases uuid[],
    messages bigint, wanted bigint, OUT slots_left bigint, OUT tokens_left float8) LANGUAGE plpgsql AS $$
DECLARE
    recent_max constant int := 16;
    -- A call that only reads does not wait for the lock, and needs it only to store a recount.
    has_lock constant boolean := messages > 0 OR concurrency_max > 0 AND pg_try_advisory_xact_lock(1380404566, reader);
    stored record;
    at timestamptz;
    new_slots bigint := 0;
    old_slots bigint := 0;
    -- The long lists, or NULL while they are unchanged.
    old_partitions bigint[];
    old_leases uuid[];
    next_recount int;
BEGIN
    IF messages > 0 THEN
        PERFORM pg_advisory_xact_lock(1380404566, reader);
    END IF;
    SELECT ctid, tokens, refilled_at, held, recent_held, recent_partition_ids, recent_lease_ids, recount_at INTO stored
    FROM queen.group_allowances WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
    at := clock_timestamp();
    IF rate_max > 0 THEN
        -- abs() lets the bucket refill after the clock was set back.
        tokens_left := least(rate_max, stored.tokens + rate_max * abs(date_part('epoch', at - stored.refilled_at))) - messages;
    END IF;

    IF concurrency_max > 0 THEN
        new_slots := coalesce(stored.recent_held, 0)
            + CASE WHEN queen.is_unordered_lease(leases[1]::text) THEN messages ELSE cardinality(leases) END;
        -- A row from release 0.4 has no bound.
        old_slots := coalesce(stored.held, concurrency_max + 1);
        partitions := stored.recent_partition_ids || partitions;
        leases := stored.recent_lease_ids || leases;
        IF concurrency_max - old_slots - new_slots < wanted OR cardinality(leases) > recent_max THEN
            SELECT * INTO partitions, leases, new_slots FROM queen.live_leases(reader, at, partitions, leases);
        END IF;
        IF old_slots > 0 AND concurrency_max - old_slots - new_slots < wanted OR cardinality(leases) > recent_max THEN
            SELECT partition_ids, lease_ids INTO old_partitions, old_leases FROM queen.group_allowances
            WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
            old_partitions := old_partitions || partitions;
            old_leases := old_leases || leases;
            old_slots := old_slots + new_slots;
            SELECT '{}', '{}', 0 INTO partitions, leases, new_slots;
            IF concurrency_max - old_slots < wanted OR cardinality(old_leases) >= stored.recount_at THEN
                SELECT * INTO old_partitions, old_leases, old_slots FROM queen.live_leases(reader, at, old_partitions, old_leases);
                next_recount := 2 * cardinality(old_leases);
            END IF;
        END IF;
        slots_left := concurrency_max - old_slots - new_slots;
    ELSE
        SELECT '{}', '{}', '{}', '{}' INTO partitions, leases, old_partitions, old_leases;
    END IF;

    -- A read stores its recount only if that spares the following spend a long one.
    IF slots_left < 0 OR tokens_left < 0
        OR messages = 0 AND (has_lock AND next_recount > recent_max AND old_slots < stored.held + stored.recent_held) IS NOT TRUE THEN
        RETURN;
    ELSIF stored.ctid IS NULL THEN
        INSERT INTO queen.group_allowances (group_id, tokens, refilled_at, partition_ids, lease_ids, held)
        VALUES (reader, coalesce(tokens_left, 0), at, old_partitions, old_leases, old_slots);
    ELSE
        UPDATE queen.group_allowances SET tokens = coalesce(tokens_left, 0), refilled_at = at,
            partition_ids = coalesce(old_partitions, partition_ids), lease_ids = coalesce(old_leases, lease_ids), held = old_slots,
            recent_partition_ids = partitions, recent_lease_ids = leases, recent_held = new_slots,
            recount_at = coalesce(next_recount, recount_at)
        WHERE ctid = stored.ctid;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.update_allowance TO PUBLIC;

-- src/store/pop/functions/allowances.sql
CREATE OR REPLACE FUNCTION queen.spend_allowance(reader int, concurrency_max int, rate_max int, partitions bigint[], leases uuid[], messages bigint,
    OUT slots_left bigint, OUT tokens_left float8) LANGUAGE plpgsql AS $$
BEGIN
    SELECT * INTO slots_left, tokens_left
    FROM queen.update_allowance(reader, concurrency_max, rate_max, partitions, leases, messages, concurrency_max);
END $$;
GRANT EXECUTE ON FUNCTION queen.spend_allowance TO PUBLIC;

-- src/store/pop/functions/allowances.sql
CREATE OR REPLACE FUNCTION queen.refund_tokens(reader int, messages bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(1380404566, reader);
    UPDATE queen.group_allowances SET tokens = tokens + messages
    WHERE ctid = (SELECT ctid FROM queen.group_allowances WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.refund_tokens TO PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.is_auto_ack_lease(lease_id uuid) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN (get_byte(uuid_send(lease_id), 8) >= 192) IS TRUE;
GRANT EXECUTE ON FUNCTION queen.is_auto_ack_lease TO PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.is_paced_lease(lease_id uuid) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN get_byte(uuid_send(lease_id), 6) & 4 <> 0;
END $$;
GRANT EXECUTE ON FUNCTION queen.is_paced_lease TO PUBLIC;

-- src/store/pop/functions/prefetch.sql
CREATE OR REPLACE FUNCTION queen.prefetch_segments(partition bigint, first bigint, last bigint, cached_partitions bigint[],
    cached_from bigint[], cached_to bigint[])
RETURNS bytea LANGUAGE plpgsql STRICT AS $$
DECLARE
    nth constant int := array_position(cached_partitions, partition);
    bytes_left bigint := 8192 + 1152 * (last - first + 1);
    packed bytea[] := '{}';
    segment record;
BEGIN
    IF first >= cached_from[nth] AND last <= cached_to[nth] THEN
        RETURN NULL;
    END IF;
    FOR segment IN
        SELECT base_offset, message_count, created_at, payload_bytes, frames FROM queen.log_segments
        WHERE partition_id = partition AND base_offset <= last AND base_offset >= (
            SELECT base_offset FROM queen.log_segments WHERE partition_id = partition AND base_offset <= first
            ORDER BY base_offset DESC LIMIT 1)
        ORDER BY base_offset
    LOOP
        bytes_left := bytes_left - segment.payload_bytes;
        IF bytes_left < 0 THEN
            RETURN NULL;
        END IF;
        packed := packed || (int8send(segment.base_offset) || timestamptz_send(segment.created_at) || int4send(segment.message_count)
            || int4send(segment.payload_bytes) || int4send(length(segment.frames)) || segment.frames);
    END LOOP;
    RETURN CASE WHEN cardinality(packed) = 1 THEN packed[1] ELSE (SELECT string_agg(part, ''::bytea) FROM unnest(packed) AS part) END;
END $$;
GRANT EXECUTE ON FUNCTION queen.prefetch_segments TO PUBLIC;

-- src/store/pop/functions/suspects.sql
CREATE OR REPLACE FUNCTION queen.group_key(group_id int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT hashtextextended((SELECT q.tenant FROM queen.queues q WHERE q.id = g.queue_id)::text || g.name, 0)
            FROM queen.consumer_groups g WHERE g.id = group_id);
END $$;
GRANT EXECUTE ON FUNCTION queen.group_key TO PUBLIC;

-- src/store/pop/functions/suspects.sql
CREATE OR REPLACE FUNCTION queen.is_suspect_leased(lease queen.suspect_leases, writer xid) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (writer = pg_current_xact_id_if_assigned()::xid OR (
        SELECT c.worker_id = lease.worker_id AND c.lease_expires_at > statement_timestamp() FROM queen.log_consumers c
        WHERE c.partition_id = lease.partition_id AND c.group_id BETWEEN lease.group_id AND lease.group_id
        ORDER BY c.group_id DESC LIMIT 1)) IS TRUE;
END $$;
GRANT EXECUTE ON FUNCTION queen.is_suspect_leased TO PUBLIC;

-- src/store/pop/functions/suspects.sql
CREATE OR REPLACE FUNCTION queen.is_suspect_blocked(group_id int, is_last_chance boolean, by_label boolean) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
DECLARE
    wanted bigint := queen.group_key(group_id);
BEGIN
    RETURN EXISTS (
        SELECT FROM queen.suspect_leases s
        WHERE s.group_key = wanted AND s.is_last_chance >= (NOT is_suspect_blocked.is_last_chance)
          AND (s.group_id = is_suspect_blocked.group_id OR s.by_label OR is_suspect_blocked.by_label)
          AND queen.is_suspect_leased(s, s.xmin));
END $$;
GRANT EXECUTE ON FUNCTION queen.is_suspect_blocked TO PUBLIC;

-- src/store/pop/functions/suspects.sql
CREATE OR REPLACE FUNCTION queen.admit_suspect(group_id int, partition_id bigint, lease_id uuid, is_last_chance boolean, by_label boolean)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    wanted bigint := queen.group_key(group_id);
BEGIN
    IF pg_try_advisory_xact_lock(wanted) IS NOT TRUE THEN
        RETURN false;
    END IF;
    -- These statements take their snapshots after the lock, so they see every earlier admission.
    DELETE FROM queen.suspect_leases WHERE ctid = ANY (ARRAY(
        SELECT s.ctid FROM queen.suspect_leases s WHERE s.group_key = wanted AND NOT queen.is_suspect_leased(s, s.xmin)
        FOR UPDATE SKIP LOCKED));
    INSERT INTO queen.suspect_leases
    SELECT wanted, partition_id, lease_id, group_id, is_last_chance, by_label
    WHERE NOT queen.is_suspect_blocked(group_id, is_last_chance, by_label) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END $$;
GRANT EXECUTE ON FUNCTION queen.admit_suspect TO PUBLIC;

-- src/store/pop/functions/suspects.sql
CREATE OR REPLACE FUNCTION queen.is_last_retry(group_id int, failures int) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT failures >= (SELECT q.retry_limit FROM queen.queues q WHERE q.id = g.queue_id)
            FROM queen.consumer_groups g WHERE g.id = group_id) IS TRUE;
END $$;
GRANT EXECUTE ON FUNCTION queen.is_last_retry TO PUBLIC;

-- src/store/retention/functions/hashes.sql
CREATE OR REPLACE FUNCTION queen.first_in_progress(partition bigint) RETURNS bigint LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
    c record;
    below bigint := 2147483648;
    lowest bigint;
BEGIN
    -- One backward lookup per cursor skips its old versions.
    LOOP
        SELECT group_id, committed, handed_out, greatest(lease_expires_at, not_before) AS due_at INTO c FROM queen.log_consumers
        WHERE partition_id = partition AND group_id < below ORDER BY group_id DESC LIMIT 1;
        EXIT WHEN NOT FOUND;
        below := c.group_id;
        IF c.handed_out IS NOT NULL THEN
            c.due_at := (SELECT d.due_at FROM queen.deliveries d WHERE d.group_id = c.group_id AND d.partition_id = partition
                         AND d.due_at > now() - interval '1 day' ORDER BY d.due_at DESC LIMIT 1);
        END IF;
        IF c.due_at > now() - interval '1 day' THEN
            lowest := least(lowest, coalesce(queen.finished_to(partition, c.group_id, c.committed, c.handed_out), c.committed) + 1);
        END IF;
    END LOOP;
    RETURN lowest;
END $$;
GRANT EXECUTE ON FUNCTION queen.first_in_progress TO PUBLIC;

-- src/store/retention/functions/schedule.sql
CREATE OR REPLACE FUNCTION queen.list_age() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
    VALUES (NEW.kind, NEW.queue_id, NEW.oldest_at, ARRAY[NEW.partition_id]);
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.list_age TO PUBLIC;

-- src/store/retention/functions/trim.sql
CREATE OR REPLACE FUNCTION queen.trim_partitions(kind int, ids bigint[], starts bigint[], ends bigint[])
RETURNS TABLE (trimmed_id bigint, is_empty boolean) LANGUAGE plpgsql STRICT AS $$
DECLARE
    addresses tid[];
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
        WHERE kind = 1 AND t.partition_id = ANY (ARRAY[m.id]) AND t.base_offset >= m.low AND t.base_offset < m.high)
    SELECT m.id, m.last_offset < m.high FROM moved m;
END $$;
GRANT EXECUTE ON FUNCTION queen.trim_partitions TO PUBLIC;

-- src/store/retention/functions/trim.sql
CREATE OR REPLACE FUNCTION queen.await_partition(partition bigint) RETURNS void LANGUAGE plpgsql SET lock_timeout = '100ms' AS $$
BEGIN
    PERFORM FROM queen.log_partitions WHERE id BETWEEN partition AND partition ORDER BY id DESC LIMIT 1 FOR NO KEY UPDATE;
EXCEPTION WHEN lock_not_available THEN
    RETURN;
END $$;
GRANT EXECUTE ON FUNCTION queen.await_partition TO PUBLIC;

-- src/store/staged/functions/ack.sql
CREATE OR REPLACE FUNCTION queen.ack(lease_id text, transaction_id text, status text, keep_lease boolean, delay_ms bigint DEFAULT NULL,
    reason text DEFAULT NULL, partition_id text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, reason, partition_id, delay_ms, keep_lease IS TRUE);
END $$;
REVOKE ALL ON FUNCTION queen.ack(text, text, text, boolean, bigint, text, text) FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
CREATE OR REPLACE FUNCTION queen.ack_message(lease_id text, transaction_id text, status text, reason text, partition_id text, delay_ms bigint,
    keep_lease boolean DEFAULT false)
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
    IF transaction_id IS NULL OR transaction_id = '' OR octet_length(transaction_id) > 1024 THEN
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
                                      queen.partition_in(partition_id::uuid), delay_ms, keep_lease);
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
    -- The index is read backwards for the same reason as in queen.move_cursor.
    SELECT c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count, c.not_before INTO held
    FROM queen.log_consumers c
    WHERE c.partition_id = partition_key AND c.group_id BETWEEN group_key AND group_key AND c.worker_id = lease_id::uuid
      AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = c.group_id) = owner
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    SELECT g.name AS group_name, g.conflation, q.id AS queue_id, q.name AS queue_name, q.retry_limit, q.retry_delay,
           q.retry_backoff, q.retry_delay_max,
           q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters
    INTO policy FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = held.group_id;
    IF policy.queue_id IS NULL OR held.lease_expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    hash := queen.xxh3(convert_to(transaction_id, 'UTF8'));
    -- A conflating lease delivered only its last message.
    target := queen.first_offset_of(partition_key, hash, CASE WHEN policy.conflation THEN held.batch_end ELSE held.committed + 1 END, held.batch_end);
    skips_messages := target > held.committed + 1 AND NOT policy.conflation
        AND target > held.committed + 1 + cardinality(queen.hidden_offsets(partition_key, held.group_id, held.committed + 1, target - 1));
    -- If the id was already acknowledged in this batch and is not the next message, the call is a repeat. It must not skip ahead to
    -- a later message with the same id.
    IF target IS NULL OR skips_messages THEN
        IF (queen.offsets_of(partition_key, hash, coalesce(held.attempt_start, held.committed), held.committed)).lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        ELSIF target IS NULL THEN
            RAISE EXCEPTION 'unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers'
                USING ERRCODE = 'QL003', HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop them one at a time and call queen.ack(lease_id).';
        END IF;
    END IF;

    IF status = 'completed' THEN
        is_over := target >= held.batch_end;
        PERFORM queen.move_cursor(partition_key, held.group_id, target, 0, is_over, false, CASE WHEN NOT is_over THEN held.not_before END);
    ELSIF status = 'retry' OR status = 'failed' AND held.batch_retry_count < policy.retry_limit THEN
        -- Earlier messages that are not acknowledged will be delivered again. The caller may have applied their effects and may count
        -- on queen.ack(lease_id) to complete them, so that call must fail and roll the transaction back.
        has_gap := skips_messages;
        IF has_gap THEN
            PERFORM set_config('queen.leases_with_gaps', concat(current_setting('queen.leases_with_gaps', true), lease_id::uuid), true);
        END IF;
        PERFORM queen.move_cursor(partition_key, held.group_id, held.committed,
            held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END, true, true,
            CASE WHEN delay_ms = 0 THEN NULL
                 WHEN delay_ms > 0 THEN clock_timestamp() + make_interval(secs => delay_ms / 1000.0)
                 WHEN status = 'failed' AND policy.retry_delay > 0 THEN clock_timestamp()
                     + queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.batch_retry_count)
                 ELSE held.not_before END);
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
        PERFORM queen.move_cursor(partition_key, held.group_id, target, 0, true, true, NULL);
    END IF;
    IF is_over AND NOT has_gap AND cardinality(partitions) > 1 THEN
        INSERT INTO queen.settled_partitions VALUES (ack_message.lease_id::uuid, partition_key) ON CONFLICT DO NOTHING;
    END IF;
    PERFORM queen.ring();
    RETURN is_over;
END $$;
REVOKE ALL ON FUNCTION queen.ack_message FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
CREATE OR REPLACE FUNCTION queen.move_cursor(partition_id bigint, group_id int, target bigint, retries int, is_over boolean, comes_again boolean, not_before timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    previous record;
BEGIN
    SELECT c.ctid AS place, c.worker_id, c.committed INTO STRICT previous FROM queen.log_consumers c
    WHERE c.partition_id = move_cursor.partition_id AND c.group_id BETWEEN move_cursor.group_id AND move_cursor.group_id
    ORDER BY c.group_id DESC LIMIT 1;
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    VALUES (move_cursor.partition_id, move_cursor.group_id, previous.worker_id, move_cursor.is_over, move_cursor.comes_again,
            move_cursor.not_before, target - previous.committed);
    UPDATE queen.log_consumers c SET
        committed = target, total_consumed = c.total_consumed + (target - c.committed), batch_retry_count = retries,
        attempts = CASE WHEN c.attempt_end > target THEN c.attempts END,
        attempt_start = CASE WHEN c.attempt_end > target THEN c.attempt_start END,
        attempt_end = CASE WHEN c.attempt_end > target THEN c.attempt_end END,
        released_end = greatest(c.released_end, CASE WHEN move_cursor.is_over AND c.batch_end > target THEN c.batch_end END),
        batch_end = CASE WHEN NOT move_cursor.is_over THEN c.batch_end END,
        worker_id = CASE WHEN NOT move_cursor.is_over THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT move_cursor.is_over THEN c.lease_expires_at END,
        lease_acquired_at = CASE WHEN move_cursor.not_before IS NOT NULL THEN clock_timestamp()
                                 WHEN NOT move_cursor.is_over THEN c.lease_acquired_at END,
        last_error = CASE WHEN target = c.committed THEN c.last_error END,
        not_before = move_cursor.not_before
    WHERE c.ctid = previous.place;
END $$;
REVOKE ALL ON FUNCTION queen.move_cursor FROM PUBLIC;

-- src/store/staged/functions/push_checks.sql
CREATE OR REPLACE FUNCTION queen.check_disk() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- A dump can carry the row to an external server, where no broker would remove it.
    IF current_setting('regent.embedded', true) = 'on' THEN
        IF EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'disk_full') THEN
            RAISE EXCEPTION 'the database''s disk is almost full'
                USING ERRCODE = 'disk_full', HINT = 'Delete messages or free disk space.';
        END IF;
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.check_disk FROM PUBLIC;

-- src/store/staged/functions/push_checks.sql
CREATE OR REPLACE FUNCTION queen.admit_push(owner uuid, queue text, payloads text[]) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    limited record;
BEGIN
    PERFORM queen.check_disk();
    SELECT q.id, q.max_stored_bytes INTO limited FROM queen.queues q WHERE q.tenant = owner AND q.name = queue;
    IF limited.max_stored_bytes > 0 THEN
        IF (SELECT u.measured_bytes + CASE WHEN u.counts_from < clock_timestamp() THEN u.accepted_bytes - u.accepted_before ELSE 0 END
            FROM queen.queue_usage u WHERE u.queue_id = limited.id) >= limited.max_stored_bytes
        THEN
            RAISE EXCEPTION 'queue "%" has reached its maxStoredBytes of %', queue, limited.max_stored_bytes
                USING ERRCODE = 'configuration_limit_exceeded', HINT = 'Delete messages or raise the limit.';
        END IF;
        INSERT INTO queen.queue_intake (queue_id, bytes) SELECT limited.id, coalesce(sum(octet_length(p) + 20), 0) FROM unnest(payloads) p;
    END IF;
    RETURN true;
END $$;
REVOKE ALL ON FUNCTION queen.admit_push FROM PUBLIC;

-- src/store/staged/functions/push_checks.sql
CREATE OR REPLACE FUNCTION queen.timer_limits() RETURNS jsonb
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT s.value FROM queen.system_state s WHERE s.key = 'timer_limits'),
                    '{"horizonSeconds": 157852800, "payloadBytesMax": 1048576, "requireGrant": true}');
END $$;
GRANT EXECUTE ON FUNCTION queen.timer_limits TO PUBLIC;

-- src/store/staged/functions/renewal.sql
CREATE OR REPLACE FUNCTION queen.renew_acked_lease() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    lease constant uuid := NEW.worker_id;
    is_unordered constant boolean := queen.is_unordered_lease(lease::text);
    is_listed constant boolean := NOT is_unordered AND substr(lease::text, 16, 1) >= '8' COLLATE "C";
    moment constant timestamptz := clock_timestamp();
    due tid[];
BEGIN
    IF NEW.is_over AND NOT is_listed AND NOT is_unordered OR current_setting('queen.renewed_lease', true) = lease::text THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('queen.renewed_lease', lease::text, true);
    IF is_unordered THEN
        due := ARRAY(SELECT ctid FROM queen.deliveries
                     WHERE lease_id = lease AND coalesce(moment BETWEEN started_at + (due_at - started_at) / 10 AND due_at, false));
    ELSE
        due := ARRAY(
            SELECT c.ctid
            FROM (SELECT id, queen.leased_group(id, lease) AS group_id
                  FROM unnest(CASE WHEN is_listed THEN queen.lease_partitions(lease::text) ELSE ARRAY[NEW.partition_id] END) AS id
                  OFFSET 0) u,
                LATERAL (SELECT ctid, lease_acquired_at AS began, lease_expires_at AS ends FROM queen.log_consumers
                         WHERE partition_id = u.id AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1) c
            WHERE moment BETWEEN c.began + (c.ends - c.began) / 10 AND c.ends);
    END IF;
    IF due = '{}' THEN
        RETURN NULL;
    END IF;
    BEGIN
        IF is_unordered THEN
            UPDATE queen.deliveries SET started_at = moment, due_at = greatest(due_at, moment + (due_at - started_at))
            WHERE ctid = ANY (ARRAY(SELECT ctid FROM queen.deliveries WHERE ctid = ANY (due) AND lease_id = lease FOR UPDATE SKIP LOCKED));
        ELSE
            UPDATE queen.log_consumers
            SET lease_acquired_at = moment, lease_expires_at = greatest(lease_expires_at, moment + (lease_expires_at - lease_acquired_at))
            WHERE ctid = ANY (ARRAY(SELECT ctid FROM queen.log_consumers WHERE ctid = ANY (due) AND worker_id = lease
                                    FOR NO KEY UPDATE SKIP LOCKED));
            -- `Store::purge_leases` explains the hour.
            UPDATE queen.leases SET expires_at = greatest(expires_at, moment + interval '1 hour')
            WHERE id = (SELECT id FROM queen.leases WHERE is_listed AND id = lease FOR UPDATE SKIP LOCKED);
        END IF;
    EXCEPTION WHEN serialization_failure THEN
        -- A concurrent ack or extension has changed the lease. That must not cost the application its transaction.
        NULL;
    END;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.renew_acked_lease FROM PUBLIC;

-- src/store/staged/functions/roles.sql
CREATE OR REPLACE PROCEDURE queen.grant_ack(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    CALL queen.grant_push(role, tenant);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text), queen.ack(uuid), queen.ack(text, text, text, text, text), '
        'queen.ack(text, text, text, text, bigint, text), queen.ack(text, text, text, bigint, text), '
        'queen.ack(text, text, text, boolean, bigint, text, text) TO %s', role);
END $$;
REVOKE ALL ON PROCEDURE queen.grant_ack FROM PUBLIC;

-- src/store/unordered/functions/ack.sql
CREATE OR REPLACE FUNCTION queen.ack_deliveries(owner uuid, lease uuid) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    total bigint;
    is_valid boolean;
    nacked bigint[];
BEGIN
    -- After a nack, the caller may have skipped the rest of that partition, which must then not be completed.
    SELECT coalesce(array_agg(partition_id), '{}') INTO nacked FROM queen.staged_acks
    WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease AND comes_again AND NOT keeps_lease;
    WITH seen AS MATERIALIZED (SELECT group_id, count(*) AS messages FROM queen.deliveries WHERE lease_id = lease GROUP BY group_id),
    finished AS (
        DELETE FROM queen.deliveries WHERE lease_id = lease AND (SELECT bool_and(queen.owns_group(owner, group_id)) FROM seen)
        RETURNING partition_id, group_id, due_at),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, completed)
        SELECT partition_id, group_id, lease, true, false, count(*) FROM finished GROUP BY partition_id, group_id)
    SELECT count(*), min(due_at) > clock_timestamp() AND count(*) = (SELECT sum(messages) FROM seen) AND bool_and(partition_id <> ALL (nacked))
    INTO total, is_valid FROM finished;
    -- Without messages, the call is valid only if this transaction has acknowledged them one by one.
    IF NOT is_valid THEN
        PERFORM queen.refuse_lease();
    ELSIF total = 0 AND NOT EXISTS (
        SELECT FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease AND is_over) THEN
        PERFORM queen.refuse_lease();
    END IF;
    PERFORM queen.ring();
    RETURN total;
END $$;
REVOKE ALL ON FUNCTION queen.ack_deliveries FROM PUBLIC;

-- src/store/unordered/functions/ack.sql
CREATE OR REPLACE FUNCTION queen.ack_delivery(owner uuid, lease uuid, hash bytea, status text, error text, partition bigint, delay_ms bigint,
    keep_lease boolean DEFAULT false)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    named record;
    held record;
    policy record;
    due timestamptz;
    is_last boolean;
BEGIN
    IF NOT queen.owns_group(owner, (SELECT group_id FROM queen.deliveries
                                    WHERE lease_id = lease AND due_at > clock_timestamp() LIMIT 1)) THEN
        PERFORM queen.refuse_lease();
    END IF;
    SELECT min(d.partition_id) AS partition_id, min(d.log_offset) AS log_offset, count(DISTINCT d.partition_id) AS partitions INTO named
    FROM queen.deliveries d, queen.hash_at(d.partition_id, d.log_offset) stored
    WHERE d.lease_id = lease AND stored = hash AND d.partition_id = coalesce(partition, d.partition_id);
    IF named.partitions = 0 THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message with this transaction id' USING ERRCODE = 'QL003',
            HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop them one at a time and call queen.ack(lease_id).';
    ELSIF named.partitions > 1 THEN
        RAISE EXCEPTION 'partition_id is required because the lease has this transaction id in % partitions', named.partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    SELECT ctid, * INTO held FROM queen.deliveries
    WHERE lease_id = lease AND partition_id + 0 = named.partition_id AND log_offset + 0 = named.log_offset FOR UPDATE;
    SELECT g.name AS group_name, q.* INTO policy
    FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = held.group_id;
    is_last := NOT EXISTS (SELECT FROM queen.deliveries WHERE lease_id = lease AND ctid <> held.ctid);
    IF policy.id IS NULL OR held.due_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    IF status = 'retry' OR status = 'failed' AND held.failures < policy.retry_limit THEN
        due := clock_timestamp() + CASE WHEN delay_ms IS NOT NULL THEN make_interval(secs => delay_ms / 1000.0)
            WHEN status = 'failed' AND policy.retry_delay > 0
            THEN queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.failures) ELSE '0' END;
        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = clock_timestamp(), due_at = due,
            failures = failures + (status = 'failed')::int WHERE ctid = held.ctid;
    ELSE
        IF status = 'dlq' OR status = 'failed' AND (policy.dead_letter_queue OR policy.dlq_after_max_retries) THEN
            PERFORM queen.check_disk();
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
                reason, retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, policy.id, p.id, held.log_offset, policy.group_name, policy.name, p.name,
                   coalesce(nullif(error, ''), 'Retries exhausted'), held.failures, s.base_offset, s.created_at, s.payload_bytes, s.frames
            FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN held.partition_id AND held.partition_id ORDER BY id DESC LIMIT 1) p,
                 LATERAL (SELECT * FROM queen.log_segments WHERE partition_id = p.id AND base_offset <= held.log_offset
                          ORDER BY base_offset DESC LIMIT 1) s
            WHERE p.log_start <= held.log_offset AND s.base_offset + s.message_count > held.log_offset;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        DELETE FROM queen.deliveries WHERE ctid = held.ctid;
    END IF;
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed, keeps_lease)
    VALUES (held.partition_id, held.group_id, lease, is_last, status <> 'completed', due, (due IS NULL)::int, keep_lease);
    IF due IS NOT NULL AND error <> '' THEN
        PERFORM queen.keep_error(held.partition_id, held.group_id, held.log_offset, lease, error, policy.encryption_enabled);
    END IF;
    PERFORM queen.ring();
    RETURN is_last OR status <> 'completed' AND NOT keep_lease;
END $$;
REVOKE ALL ON FUNCTION queen.ack_delivery FROM PUBLIC;

-- src/store/unordered/functions/ages.sql
CREATE OR REPLACE FUNCTION queen.waiting_since(partition bigint, log_offset bigint, last_offset bigint, delay int) RETURNS timestamptz
LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN log_offset <= last_offset THEN queen.stored_at(partition, log_offset) + make_interval(secs => greatest(delay, 0)) END
$$;
GRANT EXECUTE ON FUNCTION queen.waiting_since TO PUBLIC;

-- src/store/unordered/functions/cursors.sql
CREATE OR REPLACE FUNCTION queen.note_due(partition bigint, reader int, due timestamptz) RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    address tid;
BEGIN
    -- The lock is needed even if next_due is early enough, because a concurrent pop may be about to raise it.
    SELECT ctid INTO address FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
    UPDATE queen.log_consumers SET next_due = least(next_due, due),
        due_marks = CASE WHEN next_due = least(due_marks[1], due_marks[2], due_marks[3], due_marks[4])
                         THEN ARRAY[least(due_marks[1], due), least(due_marks[2], due), least(due_marks[3], due), due_marks[4]] END
    WHERE ctid = address AND (next_due > due OR next_due IS NOT NULL AND due < ANY (due_marks[1:3]));
    RETURN due;
END $$;
GRANT EXECUTE ON FUNCTION queen.note_due TO PUBLIC;

-- src/store/unordered/functions/due.sql
CREATE OR REPLACE FUNCTION queen.expiries_of(expiries smallint, lease_id uuid) RETURNS int LANGUAGE sql STABLE AS $$
    SELECT least(expiries + (lease_id IS NOT NULL AND NOT queen.is_auto_ack_lease(lease_id))::int, 1000)
$$;
GRANT EXECUTE ON FUNCTION queen.expiries_of TO PUBLIC;

-- src/store/unordered/functions/due.sql
CREATE OR REPLACE FUNCTION queen.goes_alone(receives int, failures int, expiries int, retry_limit int, deliveries_max int)
RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT failures + expiries >= 2 OR receives > 0 AND failures >= retry_limit OR expiries > 0 AND deliveries_max IN (1, 2)
$$;
GRANT EXECUTE ON FUNCTION queen.goes_alone TO PUBLIC;

-- src/store/unordered/functions/due.sql
CREATE OR REPLACE FUNCTION queen.due_class(receives int, expiries smallint, is_final boolean, lease_id uuid, limits int[])
RETURNS int LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN limits[1] > 0 AND queen.expiries_of(expiries, lease_id) >= greatest(limits[1] - 1, 1)
                THEN CASE WHEN is_final AND NOT queen.is_auto_ack_lease(lease_id) AND queen.expiries_of(expiries, lease_id) >= limits[1]
                          THEN 1 ELSE 3 END
                WHEN receives < 3 OR receives >= limits[2] THEN 1 ELSE 2 END
$$;
GRANT EXECUTE ON FUNCTION queen.due_class TO PUBLIC;

-- src/store/unordered/functions/due.sql
CREATE OR REPLACE FUNCTION queen.begin_due_scan(address tid, due timestamptz, at timestamptz, INOUT limits int[],
    OUT marks timestamptz[], OUT locked tid[], OUT is_cached boolean)
LANGUAGE plpgsql AS $$
BEGIN
    SELECT due_marks, due_locked INTO marks, locked FROM queen.log_consumers
    WHERE ctid = address AND due_limits = limits AND next_due = least(due_marks[1], due_marks[2], due_marks[3], due_marks[4])
        AND greatest(due_marks[1], due_marks[2], due_marks[3]) <= at;
    is_cached := FOUND;
    IF locked <> '{}' THEN
        is_cached := (SELECT count(*) FROM queen.deliveries WHERE ctid = ANY (locked)) = cardinality(locked)
            AND NOT EXISTS (SELECT FROM queen.deliveries WHERE ctid = ANY (locked) FOR UPDATE SKIP LOCKED);
    END IF;
    IF NOT is_cached THEN
        marks := ARRAY[due, due, due, NULL];
        locked := '{}';
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.begin_due_scan TO PUBLIC;

-- src/store/unordered/functions/due.sql
CREATE OR REPLACE FUNCTION queen.end_due_scan(partition bigint, reader int, visit record, scan record, is_idle boolean, INOUT due timestamptz,
    OUT address tid, OUT classes int[])
LANGUAGE plpgsql AS $$
DECLARE
    at constant timestamptz := visit.at;
    limits constant int[] := scan.limits;
    marks timestamptz[] := scan.marks;
    locked tid[] := scan.locked;
    scanned_to constant timestamptz := greatest(marks[1], marks[2], marks[3]);
    head timestamptz;
BEGIN
    address := visit.address;
    classes := '{}';
    due := queen.find_next_due(partition, reader, due, at, visit.handed_at);
    IF due > at THEN
        RETURN;
    END IF;
    FOR class IN 1..3 LOOP
        IF class = 3 AND limits[1] <= 0 THEN
            marks[3] := at;
            EXIT;
        END IF;
        SELECT due_at INTO head FROM queen.deliveries
        WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN greatest(marks[class], due) AND at
            AND queen.due_class(receives, expiries, is_final, lease_id, limits) = class ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            classes := classes || class;
        END IF;
        head := coalesce(head, at);
        SELECT locked || array_agg(sample) FILTER (WHERE sample <> ALL (locked)), marks[1:3] || least(marks[4], min(first_due))
        INTO locked, marks FROM (
            SELECT min(ctid) AS sample, min(due_at) AS first_due FROM queen.deliveries
            WHERE group_id = reader AND partition_id = partition AND due_at >= greatest(marks[class], due) AND due_at < head
                AND queen.due_class(receives, expiries, is_final, lease_id, limits) = class GROUP BY xmax::text) skipped;
        marks[class] := head;
    END LOOP;
    due := least(marks[1], marks[2], marks[3], marks[4]);
    IF NOT (is_idle AND scan.is_cached AND due = visit.next_due AND locked = scan.locked AND scanned_to > at - interval '10 seconds') THEN
        UPDATE queen.log_consumers SET due_marks = marks, due_locked = locked, due_limits = limits WHERE ctid = address
        RETURNING ctid INTO address;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.end_due_scan TO PUBLIC;

-- src/store/unordered/functions/due.sql
CREATE OR REPLACE FUNCTION queen.last_delivery_ends(reader int, reaper uuid, at timestamptz) RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    has_lock constant boolean := pg_try_advisory_xact_lock(1380404565, reader);
BEGIN
    RETURN coalesce((SELECT due_at FROM queen.deliveries WHERE group_id = reader AND is_final AND expiries > 0
                     AND lease_id <> reaper AND coalesce(due_at, at) > at LIMIT 1),
                    CASE WHEN NOT has_lock THEN at + interval '100 milliseconds' END);
END $$;
GRANT EXECUTE ON FUNCTION queen.last_delivery_ends TO PUBLIC;

-- src/store/unordered/functions/expiry.sql
CREATE OR REPLACE FUNCTION queen.skip_expired(partition bigint, reader int, visit record, expired bigint, retention int)
RETURNS tid LANGUAGE plpgsql AS $$
DECLARE
    delivered constant bigint := greatest(visit.handed_out, visit.committed);
    address tid := visit.address;
    skipped bigint;
    unreported bigint;
BEGIN
    WITH gone AS (
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > visit.committed
                AND log_offset <= expired AND (retention IS NOT NULL OR coalesce(due_at, visit.at) <= visit.at)
            LIMIT 10000 FOR UPDATE SKIP LOCKED))
        RETURNING log_offset)
    SELECT count(*) + greatest(expired - delivered, 0),
           count(*) FILTER (WHERE log_offset >= visit.log_start) + greatest(expired - greatest(delivered, visit.log_start - 1), 0)
    INTO skipped, unreported FROM gone;
    IF unreported > 0 THEN
        INSERT INTO queen.unread_expiries (queue_id, messages, seconds) VALUES (visit.queue_id, unreported, retention);
    END IF;
    IF skipped > 0 THEN
        -- save_visit adds the distance by which the cursor moves, after which the count must not be negative.
        UPDATE queen.log_consumers SET handed_out = CASE WHEN handed_out IS NOT NULL THEN greatest(handed_out, expired) END,
            total_consumed = greatest(coalesce(total_consumed, committed + 1) - skipped,
                                      committed - queen.finished_to(partition, reader, committed, greatest(delivered, expired)))
        WHERE ctid = address RETURNING ctid INTO address;
    END IF;
    RETURN address;
END $$;
GRANT EXECUTE ON FUNCTION queen.skip_expired TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.begin_leasing(queue int, reader int,
    OUT tenant uuid, OUT queue_name text, OUT deliveries_max int, OUT delay int, OUT retention int)
LANGUAGE plpgsql AS $$
BEGIN
    SELECT q.tenant, q.name, q.max_deliveries, q.delayed_processing,
           CASE WHEN q.retention_enabled AND q.retention_seconds > 0 THEN q.retention_seconds END
    INTO tenant, queue_name, deliveries_max, delay, retention
    FROM queen.consumer_groups g, LATERAL (
        SELECT q.tenant, q.name, q.ordered, q.max_deliveries, q.delayed_processing, q.retention_enabled, q.retention_seconds
        FROM queen.queues q WHERE q.id = g.queue_id OFFSET 0) q
    WHERE g.id = reader AND g.queue_id + 0 = queue AND NOT q.ordered AND (NOT g.fenced OR queen.check_queue(queue))
        AND set_config('lock_timeout', '500ms', true) <> '';
END $$;
GRANT EXECUTE ON FUNCTION queen.begin_leasing TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.visit_partition(partition bigint, reader int, may_wait boolean,
    OUT address tid, OUT committed bigint, OUT handed_out bigint, OUT handed_at timestamptz, OUT next_due timestamptz,
    OUT attempt_end bigint, OUT leased_until timestamptz, OUT at timestamptz,
    OUT partition_name text, OUT queue_id int, OUT last_offset bigint, OUT log_start bigint)
LANGUAGE plpgsql AS $$
BEGIN
    SELECT c.ctid, c.committed, c.handed_out, c.handed_at, c.next_due, c.attempt_end,
           CASE WHEN c.worker_id IS NOT NULL THEN c.lease_expires_at END
    INTO address, committed, handed_out, handed_at, next_due, attempt_end, leased_until
    FROM queen.log_consumers c WHERE c.partition_id = partition AND c.group_id BETWEEN reader AND reader
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
    IF NOT FOUND AND may_wait THEN
        SELECT c.ctid, c.committed, c.handed_out, c.handed_at, c.next_due, c.attempt_end
        INTO address, committed, handed_out, handed_at, next_due, attempt_end
        FROM queen.log_consumers c WHERE c.partition_id = partition AND c.group_id BETWEEN reader AND reader AND c.worker_id IS NULL
        ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE;
    END IF;
    at := clock_timestamp();
    SELECT p.name, p.queue_id, p.last_offset, p.log_start INTO partition_name, queue_id, last_offset, log_start
    FROM queen.log_partitions p WHERE p.id BETWEEN partition AND partition ORDER BY p.id DESC LIMIT 1;
END $$;
GRANT EXECUTE ON FUNCTION queen.visit_partition TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.has_ordered_lease(partition bigint, reader int) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT worker_id IS NOT NULL FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
            ORDER BY group_id DESC LIMIT 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.has_ordered_lease TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.lease_to_reaper(address tid, reaper uuid, at timestamptz) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE queen.deliveries SET lease_id = reaper, started_at = at, due_at = at + interval '10 seconds' WHERE ctid = address;
END $$;
GRANT EXECUTE ON FUNCTION queen.lease_to_reaper TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.find_next_due(partition bigint, reader int, due timestamptz, at timestamptz, handed_at timestamptz)
RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    horizon constant timestamptz := at + greatest(at - handed_at, interval '1 second');
BEGIN
    RETURN coalesce((SELECT due_at FROM queen.deliveries WHERE group_id = reader AND partition_id = partition
                     AND due_at BETWEEN due AND horizon ORDER BY due_at LIMIT 1), horizon);
END $$;
GRANT EXECUTE ON FUNCTION queen.find_next_due TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.insert_deliveries(partition bigint, reader int, delivered bigint, owners int[], leases uuid[],
    seconds float8[], final_pops int[], at timestamptz, first_received timestamptz)
RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.deliveries (partition_id, group_id, log_offset, lease_id, first_at, started_at, due_at, is_final)
    SELECT partition, reader, delivered + nth, leases[pop], first_received, at, at + make_interval(secs => seconds[pop]),
           pop = ANY (final_pops)
    FROM (SELECT unnest(owners) AS pop, generate_series(1, cardinality(owners)) AS nth) o;
    RETURN delivered + cardinality(owners);
END $$;
GRANT EXECUTE ON FUNCTION queen.insert_deliveries TO PUBLIC;

-- src/store/unordered/functions/leasing.sql
CREATE OR REPLACE FUNCTION queen.save_visit(address tid, finished bigint, delivered bigint, due timestamptz, served_at timestamptz)
RETURNS timestamptz LANGUAGE plpgsql AS $$
BEGIN
    UPDATE queen.log_consumers SET committed = finished, total_consumed = total_consumed + (finished - committed), next_due = due,
        handed_out = nullif(delivered, finished), handed_at = served_at, due_marks = CASE WHEN due <= clock_timestamp() THEN due_marks END,
        worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, batch_retry_count = 0,
        attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL, last_error = NULL
    WHERE ctid = address;
    RETURN due;
END $$;
GRANT EXECUTE ON FUNCTION queen.save_visit TO PUBLIC;

-- src/store/unordered/functions/receipts.sql
CREATE OR REPLACE FUNCTION queen.change_received(reader int, in_order boolean, partitions bigint[], offsets bigint[], leases uuid[],
    received timestamptz[], seconds int[])
RETURNS TABLE (entry int, outcome text) LANGUAGE plpgsql AS $$
DECLARE
    at timestamptz := clock_timestamp();
    due timestamptz;
    deleted int[];
    retention int;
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

    SELECT retention_seconds INTO retention FROM queen.queues
    WHERE id = (SELECT queue_id FROM queen.consumer_groups WHERE id = reader) AND retention_enabled IS TRUE;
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
        ELSIF stored IS NULL OR retention > 0 AND stored <= at - make_interval(secs => retention) THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
            outcome := CASE WHEN due IS NOT NULL THEN 'gone' END;
        ELSIF coalesce(d.first_at, d.started_at) > received[entry]
            OR in_order AND (d.lease_id IS DISTINCT FROM leases[entry] OR d.due_at <= at) THEN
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
        IF visit.queue_id IS DISTINCT FROM queue OR visit.address IS NULL OR visit.leased_until > at THEN
            has_lease := queen.has_ordered_lease(partition, reader);
            kind := CASE WHEN has_lease IS NULL AND visit.queue_id = queue THEN 'no_cursor' ELSE 'visited' END;
            last := (has_lease IS FALSE)::int;
            wait := CASE WHEN has_lease IS NOT NULL THEN 0.25 END;
            RETURN NEXT;
            CONTINUE;
        END IF;
        partition_name := visit.partition_name;
        delivered := greatest(visit.handed_out, visit.committed, visit.log_start - 1);
        finished := coalesce(queen.finished_to(partition, reader, visit.committed, visit.handed_out), delivered);
        expired := greatest(finished, visit.log_start - 1);
        IF options.retention > 0 THEN
            expired := queen.last_older_than(partition, expired, visit.last_offset, at, options.retention);
        END IF;
        IF expired > finished OR visit.committed + 1 < visit.log_start THEN
            delivered := greatest(delivered, expired);
            visit.address := queen.skip_expired(partition, reader, visit, expired, coalesce(options.retention, 0));
            finished := queen.finished_to(partition, reader, finished, delivered);
        END IF;

        -- First the messages whose visibility timeout has ended.
        due := CASE WHEN finished < delivered THEN visit.next_due END;
        last_pop := CASE WHEN in_order THEN pop ELSE pops END;
        blocked_until := NULL;
        has_yielded := false;
        has_more_due := false;
        due_classes := NULL;
        IF due <= at AND NOT in_order THEN
            due := queen.find_next_due(partition, reader, due, at, visit.handed_at);
            IF due <= at THEN
                scan := queen.begin_due_scan(visit.address, due, at, ARRAY[0, receives_max]);
                marks := scan.marks;
            END IF;
        END IF;
        IF due <= at OR in_order AND finished < delivered THEN
            FOR kind, first, attempt, first_received, blocked_until IN
                SELECT * FROM queen.receive_due(partition, reader, expired, delivered, visit.last_offset, options.delay, marks, at, in_order,
                                                target, receives_max, redrives_left, reaper, leases, seconds, wanted, pop, last_pop)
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
                END IF;
            END LOOP;
        END IF;
        IF due <= at AND in_order THEN
            due := queen.find_next_due(partition, reader, due, at, visit.handed_at);
        ELSIF due <= at THEN
            SELECT * INTO due, visit.address, due_classes
            FROM queen.end_due_scan(partition, reader, visit, scan, NOT has_yielded AND delivered >= visit.last_offset, due);
        END IF;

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
        WHILE pop <= last_pop AND last < visible AND blocked_until IS NULL AND NOT has_more_due LOOP
            amount := least(wanted[pop], visible - last);
            first := last + 1;
            last := last + amount;
            RETURN NEXT;
            has_yielded := true;
            owners := owners || array_fill(pop, ARRAY[amount]);
            due := least(due, at + make_interval(secs => seconds[pop]));
            wanted[pop] := wanted[pop] - amount;
            pop := pop + (wanted[pop] = 0)::int;
        END LOOP;
        IF last > delivered THEN
            delivered := queen.insert_deliveries(partition, reader, delivered, owners, leases, seconds, '{}', at, at);
        END IF;

        -- Partitions that are served together tie in queen.receive_order.
        served_at := coalesce(served_at, at);
        IF has_yielded OR finished > visit.committed OR delivered > visit.handed_out OR due IS DISTINCT FROM visit.next_due THEN
            due := queen.save_visit(visit.address, finished, delivered, due, CASE WHEN has_yielded THEN served_at ELSE visit.handed_at END);
        END IF;

        IF in_order AND has_yielded THEN
            blocked_until := at + make_interval(secs => seconds[last_pop]);
        ELSIF visible < visit.last_offset THEN
            due := least(due, queen.stored_at(partition, visible + 1) + make_interval(secs => options.delay));
        END IF;
        kind := 'visited';
        last := CASE WHEN blocked_until IS NULL THEN visible - delivered + (has_more_due OR due_classes <> '{}' IS TRUE)::int ELSE 0 END;
        wait := date_part('epoch', coalesce(blocked_until, due) - at);
        -- A due row that another transaction has locked must not cause a busy loop.
        IF wait <= 0 AND NOT has_yielded THEN
            wait := 0.05;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.receive_messages TO PUBLIC;

-- src/store/unordered/functions/receive.sql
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

-- src/store/unordered/functions/receive.sql
CREATE OR REPLACE FUNCTION queen.receive_due(partition bigint, reader int, expired bigint, delivered bigint, last_offset bigint, delay int,
    marks timestamptz[], at timestamptz, in_order boolean, target int, receives_max int, redrives_left int, reaper uuid, leases uuid[],
    seconds float8[], wanted int[], pop int, last_pop int)
RETURNS TABLE (kind text, taken bigint, attempt int, first_received timestamptz, blocked_until timestamptz) LANGUAGE plpgsql AS $$
DECLARE
    delivery record;
    room bigint := 0;
    -- Enough new messages to fill the receives have been waiting since this time.
    full_since timestamptz := at;
BEGIN
    IF NOT in_order THEN
        room := (SELECT sum(messages) FROM unnest(wanted[pop:last_pop]) messages);
        full_since := least(at, queen.waiting_since(partition, delivered + room, last_offset, delay));
    END IF;
    FOR delivery IN
        (SELECT ctid AS address, xmin AS version, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int AS receives,
             coalesce(first_at, started_at) AS first_at, NULL::timestamptz AS behind_since
         FROM queen.deliveries WHERE in_order AND partition_id = partition AND group_id = reader AND log_offset > expired
         ORDER BY log_offset LIMIT 1000)
        UNION ALL
        (SELECT d.* FROM generate_series(1, 2) class, LATERAL (
             SELECT ctid, xmin, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int, coalesce(first_at, started_at),
                 CASE class WHEN 2 THEN due_at END
             FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND log_offset + 0 > expired
                 AND due_at BETWEEN marks[class] AND CASE class WHEN 1 THEN at ELSE full_since END
                 AND queen.due_class(receives, expiries, is_final, lease_id, ARRAY[0, receives_max]) = class ORDER BY due_at LIMIT 1000) d
         WHERE NOT in_order)
        ORDER BY behind_since NULLS FIRST, log_offset
    LOOP
        IF delivery.due_at <= at AND (pop > last_pop OR redrives_left = 0) THEN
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
                first_at = first_received, receives = attempt, is_final = false WHERE ctid = delivery.address;
            kind := 'leased';
            room := room - 1;
            wanted[pop] := wanted[pop] - 1;
            pop := pop + (wanted[pop] = 0)::int;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.receive_due TO PUBLIC;

-- src/store/unordered/functions/take.sql
CREATE OR REPLACE FUNCTION queen.take_messages(queue int, reader int, partitions bigint[], reaper uuid, leases uuid[], seconds float8[],
    wanted int[], widths int[], shares int[], is_empty boolean[])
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
BEGIN
    -- The change back to `ordered: true` holds this lock from its search for deliveries until it commits.
    IF NOT pg_try_advisory_xact_lock_shared(1380404567, queue) THEN
        kind := 'visited';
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
            last := 0;
            wait := NULL;
            IF visit.queue_id = queue THEN
                kind := CASE WHEN queen.has_ordered_lease(partition, reader) IS NULL THEN 'no_cursor' ELSE 'visited' END;
                wait := coalesce(date_part('epoch', visit.leased_until - visit.at), 0.02);
            END IF;
            RETURN NEXT;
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

        -- First the messages whose lease or retry delay has ended.
        redelivered_to := NULL;
        IF due <= visit.at THEN
            due := queen.find_next_due(partition, reader, due, visit.at, visit.handed_at);
            due_classes := NULL;
        END IF;
        IF due <= visit.at THEN
            scan := queen.begin_due_scan(visit.address, due, visit.at, ARRAY[options.deliveries_max, NULL]);
            FOR kind, pop, first, attempt IN
                SELECT * FROM queen.take_due(partition, reader, visit, scan, delivered, demand, options.delay, reaper, leases, seconds,
                                             wanted, shares, is_empty)
            LOOP
                last := first;
                RETURN NEXT;
                CONTINUE WHEN kind = 'exhausted';
                wanted[pop] := CASE WHEN kind = 'alone' THEN 0 ELSE wanted[pop] - 1 END;
                is_empty[pop] := false;
                redelivered_to := redelivered_to || pop;
            END LOOP;
            SELECT * INTO due, visit.address, due_classes
            FROM queen.end_due_scan(partition, reader, visit, scan, redelivered_to IS NULL AND delivered >= visit.last_offset, due);
        END IF;
        finished := coalesce(queen.finished_to(partition, reader, visit.committed, CASE WHEN due IS NOT NULL THEN delivered END), delivered);
        IF finished = delivered THEN
            due := NULL;
        END IF;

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
            amount := least(wanted[n], visible - last, (visible - delivered + shares[n] - 1) / shares[n]);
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

        IF last > delivered THEN
            delivered := queen.insert_deliveries(partition, reader, delivered, owners, leases, seconds, final_pops, visit.at, NULL);
            due := queen.save_visit(visit.address, finished, delivered, due, visit.at);
        ELSIF finished > visit.committed OR due IS DISTINCT FROM visit.next_due THEN
            due := queen.save_visit(visit.address, finished, delivered, due,
                                    CASE WHEN delivered > finished THEN coalesce(visit.handed_at, visit.at) END);
        END IF;

        kind := 'visited';
        last := greatest(visible - delivered, 0);
        wait := date_part('epoch', least(due, visible_at) - visit.at);
        IF due <= visit.at THEN
            -- Nothing announces the rollback of an application that has locked a due row, so the broker polls for it.
            wait := 0.25;
            blocked_until := CASE WHEN due_classes = '{3}' AND last = 0 THEN queen.last_delivery_ends(reader, reaper, visit.at) END;
            IF blocked_until IS NOT NULL THEN
                kind := 'blocked';
                -- Brokers of release 0.4 ignore an unknown kind only if it names no pop.
                pop := NULL;
                RETURN NEXT;
                kind := 'visited';
                wait := date_part('epoch', least(blocked_until, visible_at,
                    queen.find_next_due(partition, reader, visit.at, visit.at, visit.at - interval '5 seconds')) - visit.at);
            ELSIF due_classes <> '{}' THEN
                last := last + 1;
            END IF;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.take_messages TO PUBLIC;

-- src/store/unordered/functions/take.sql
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

-- src/store/unordered/functions/take.sql
CREATE OR REPLACE FUNCTION queen.take_due(partition bigint, reader int, visit record, scan record, delivered bigint, demand bigint,
    delay int, reaper uuid, leases uuid[], seconds float8[], wanted int[], shares int[], is_empty boolean[])
RETURNS TABLE (kind text, pop int, taken bigint, attempt int) LANGUAGE plpgsql AS $$
DECLARE
    at constant timestamptz := visit.at;
    limits constant int[] := scan.limits;
    marks constant timestamptz[] := scan.marks;
    deliveries_max constant int := limits[1];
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
        PERFORM FROM queen.deliveries WHERE group_id = reader AND partition_id = partition
            AND due_at BETWEEN least(marks[1], marks[2], marks[3]) AND at ORDER BY due_at LIMIT 1;
        IF NOT FOUND THEN
            RETURN;
        END IF;
    END IF;
    retries_max := (SELECT retry_limit FROM queen.queues WHERE id = visit.queue_id);
    new_since := least(at, queen.waiting_since(partition, delivered + 1, visit.last_offset, delay));
    bounds := ARRAY[at, new_since];
    IF deliveries_max > 0 AND queen.last_delivery_ends(reader, reaper, at) IS NULL THEN
        bounds[3] := CASE WHEN deliveries_max > 3 THEN new_since ELSE at END;
    END IF;
    FOR delivery IN
        SELECT d.*, class, count(*) OVER () + visit.last_offset - delivered AS backlog,
            queen.goes_alone(d.receives, d.failures, d.expiries, retries_max, deliveries_max) AS is_alone
        FROM generate_series(1, cardinality(bounds)) class,
        -- A large pop must not lock a whole batch of messages of which it can take only one.
        LATERAL (
            SELECT due_at AS first_due,
                CASE WHEN queen.goes_alone(receives, failures, queen.expiries_of(expiries, lease_id), retries_max, deliveries_max)
                     THEN cardinality(leases) ELSE least(demand, 10000) END + 16 AS rows_max
            FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN marks[class] AND bounds[class]
                AND queen.due_class(receives, expiries, is_final, lease_id, limits) = class ORDER BY due_at LIMIT 1) head,
        LATERAL (
            SELECT ctid AS address, log_offset, due_at, receives - queen.is_auto_ack_lease(lease_id)::int AS receives, failures,
                is_final AND NOT queen.is_auto_ack_lease(lease_id) AS is_final, queen.expiries_of(expiries, lease_id) AS expiries
            FROM queen.deliveries WHERE group_id = reader AND partition_id = partition AND due_at BETWEEN first_due AND bounds[class]
                AND queen.due_class(receives, expiries, is_final, lease_id, limits) = class
            ORDER BY due_at LIMIT rows_max FOR UPDATE SKIP LOCKED) d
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
        CONTINUE WHEN bounds[delivery.class] IS NULL;
        pop := NULL;
        FOR n IN 1..cardinality(leases) LOOP
            IF wanted[n] > 0 AND received[n] * shares[n] < delivery.backlog AND (is_empty[n] OR NOT delivery.is_alone) THEN
                pop := n;
                EXIT;
            END IF;
        END LOOP;
        CONTINUE WHEN pop IS NULL;
        IF delivery.class = 3 THEN
            bounds[3] := NULL;
        END IF;
        attempt := least(delivery.receives + 1, 2e9);
        UPDATE queen.deliveries SET lease_id = leases[pop], started_at = at, due_at = at + make_interval(secs => seconds[pop]),
            receives = attempt, expiries = delivery.expiries, is_final = (delivery.class = 3) WHERE ctid = delivery.address;
        wanted[pop] := CASE WHEN delivery.is_alone THEN 0 ELSE wanted[pop] - 1 END;
        received[pop] := received[pop] + 1;
        is_empty[pop] := false;
        kind := CASE WHEN delivery.is_alone THEN 'alone' ELSE 'leased' END;
        RETURN NEXT;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.take_due TO PUBLIC;

-- src/store/unordered/functions/take.sql
CREATE OR REPLACE FUNCTION queen.first_delayed(partition bigint, delivered bigint, demand bigint, at timestamptz, delay int)
RETURNS TABLE (last_visible bigint, ends_at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT greatest(base_offset - 1, delivered), created_at + make_interval(secs => delay) FROM queen.log_segments
    WHERE partition_id = partition AND base_offset <= delivered + demand + 1
        AND base_offset >= (SELECT max(base_offset) FROM queen.log_segments WHERE partition_id = partition AND base_offset <= delivered + 1)
        AND created_at BETWEEN at - make_interval(secs => delay) AND at + make_interval(secs => greatest(delay, 10))
    ORDER BY base_offset LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.first_delayed TO PUBLIC;

-- END functions

CREATE TRIGGER delete_scan_mark AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.delete_scan_mark();
CREATE TRIGGER note_older_seek AFTER UPDATE OF sought_after ON queen.log_consumers FOR EACH STATEMENT
    WHEN (current_setting('queen.seek_updates_group', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.note_older_seek();

-- Every role that can acknowledge a message can also do so with keep_lease.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = 'queen.ack(text, text, text, text, text)'::regprocedure
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text, text, text, boolean, bigint, text, text) TO %s', grantee);
    END LOOP;
END $$;
CREATE CONSTRAINT TRIGGER renew_lease AFTER INSERT ON queen.staged_acks DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (queen.is_paced_lease(NEW.worker_id))
    EXECUTE FUNCTION queen.renew_acked_lease();
