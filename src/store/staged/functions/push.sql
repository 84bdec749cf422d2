-- Pushes from SQL. Applications may call push, push_many and cancel_timer.

-- Pushes one message in the caller's transaction. A broker moves it to the log after the commit. A call without options is a single INSERT.
-- Add new features as options, because a further parameter would make existing calls ambiguous.
CREATE OR REPLACE FUNCTION queen.push(queue text, partition text, payload text, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF options <> '{}' THEN
        PERFORM queen.admit_push(queen.caller_tenant(), queue, ARRAY[payload]);
        PERFORM queen.push_with_options(queue, ARRAY[partition], ARRAY[payload], ARRAY[transaction_id], options);
        RETURN;
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push.queue, coalesce(nullif(push.partition, ''), 'Default'), nullif(push.transaction_id, ''), queen.checked_payload(push.payload)
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push.queue
    WHERE NOT coalesce(q.encryption_enabled, queen.was_encrypted(t.id, push.queue))
      AND CASE WHEN q.max_stored_bytes > 0 OR EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'disk_full')
          THEN queen.admit_push(t.id, push.queue, ARRAY[push.payload]) ELSE true END;
    IF NOT FOUND THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.push(text, text, text, text, jsonb) FROM PUBLIC;

-- Pushes one message whose payload has the type json.
CREATE OR REPLACE FUNCTION queen.push(queue text, partition text, payload json, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE sql RETURN queen.push(queue, partition, payload::text, transaction_id, options);
REVOKE ALL ON FUNCTION queen.push(text, text, json, text, jsonb) FROM PUBLIC;

-- Pushes one message whose payload has the type jsonb.
CREATE OR REPLACE FUNCTION queen.push(queue text, partition text, payload jsonb, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE sql RETURN queen.push(queue, partition, payload::text, transaction_id, options);
REVOKE ALL ON FUNCTION queen.push(text, text, jsonb, text, jsonb) FROM PUBLIC;

-- Pushes several messages to one queue in array order, and returns their number.
CREATE OR REPLACE FUNCTION queen.push_many(queue text, partitions text[], payloads text[], transaction_ids text[] DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    pushed bigint;
BEGIN
    IF cardinality(partitions) <> cardinality(payloads) OR cardinality(transaction_ids) <> cardinality(payloads) THEN
        RAISE EXCEPTION 'there must be as many partitions and transaction ids as payloads: % payloads, % partitions, % transaction ids',
            cardinality(payloads), cardinality(partitions), cardinality(transaction_ids) USING ERRCODE = 'array_subscript_error';
    END IF;
    IF cardinality(payloads) > 0 THEN
        PERFORM queen.admit_push(queen.caller_tenant(), queue, payloads);
    END IF;
    IF options <> '{}' THEN
        RETURN queen.push_with_options(queue, partitions, payloads, transaction_ids, options);
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push_many.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), queen.checked_payload(m.payload)
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push_many.queue
    CROSS JOIN unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
    WHERE NOT coalesce(q.encryption_enabled, queen.was_encrypted(t.id, push_many.queue))
    ORDER BY m.nth;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    IF pushed > 0 THEN
        PERFORM queen.ring();
    ELSIF cardinality(payloads) > 0 THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    RETURN pushed;
END $$;
REVOKE ALL ON FUNCTION queen.push_many FROM PUBLIC;

-- Cancels a one-time timer or a delayed message when the caller's transaction commits. It returns nothing, because the timer can still fire, or be
-- scheduled again, before the caller commits.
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

-- Validates the options of a push, stages its messages or timers, and returns their number.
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
    ELSIF coalesce((SELECT q.encryption_enabled FROM queen.queues q WHERE q.tenant = owner AND q.name = queue), queen.was_encrypted(owner, queue)) THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;

    IF delay_ms IS NULL THEN
        INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload, headers)
        SELECT owner, push_with_options.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), queen.checked_payload(m.payload), header_text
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
            coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), queen.checked_payload(m.payload), header_text
        FROM unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
        CROSS JOIN LATERAL (SELECT due_at + (m.nth - 1) * interval '1 microsecond' AS at) d
        ORDER BY m.nth;
    END IF;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    PERFORM queen.ring();
    RETURN pushed;
END $$;
REVOKE ALL ON FUNCTION queen.push_with_options FROM PUBLIC;

-- Generates the UUIDv7 of a delayed message from its due time, like `id_due_at` in src/broker/timers/mod.rs. The time of the call follows,
-- so that messages with the same due time sort in the order of their calls.
CREATE OR REPLACE FUNCTION queen.timer_message_id(due_at timestamptz, called_at timestamptz) RETURNS uuid
LANGUAGE plpgsql AS $$
DECLARE
    due bigint := extract(epoch FROM due_at) * 1000000;
    called bigint := extract(epoch FROM called_at) * 1000000;
BEGIN
    RETURN lpad(to_hex(due / 1000), 12, '0') || '7' || lpad(to_hex(due % 1000 * 4096 / 1000), 3, '0')
        || '8' || right(to_hex(called), 11) || left(gen_random_uuid()::text, 4);
END $$;
REVOKE ALL ON FUNCTION queen.timer_message_id FROM PUBLIC;

-- Notifies the brokers of staged rows at commit. Call it after the rows are written. NOTIFY serialises commits, so it is skipped while a
-- broker polls for staged rows and holds this lock (src/broker/staged).
CREATE OR REPLACE FUNCTION queen.ring() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.ring FROM PUBLIC;
