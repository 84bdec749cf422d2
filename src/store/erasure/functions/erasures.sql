-- Records erasures and runs them in steps (docs/internals/decisions/administration.md).

-- Records an erasure, and deletes rows of erasures that are no longer needed.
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

-- Returns the erasures and removals that apply to the spooled messages of a partition. The lock makes a new erasure wait for the
-- transactions that are storing spooled messages, so that its cutoff covers them.
CREATE OR REPLACE FUNCTION queen.erasures_since(owner uuid, queue_key text, partition_key text, since timestamptz)
RETURNS TABLE (message_key text, cutoff timestamptz) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404580, hashtext(owner::text));
    -- A time in the future comes from a wrong clock, and would drop later pushes.
    RETURN QUERY SELECT txn, max(erased_at) FROM (
        SELECT txn, erased_at FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition = partition_key UNION ALL
        SELECT txn, erased_at FROM queen.erasures WHERE tenant = owner AND queue = queue_key AND partition IS NULL) e
    WHERE erased_at > since AND erased_at <= clock_timestamp() GROUP BY txn;
END $$;
GRANT EXECUTE ON FUNCTION queen.erasures_since TO PUBLIC;

-- Runs one short step of an erasure. `listed` are the pending partitions that the previous step returned, and `wire_ids` their public ids,
-- by which traces are indexed. `is_awaited` says that the request is still waiting for its response.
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
