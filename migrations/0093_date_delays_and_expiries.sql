-- When the expiry was computed, if a later write has kept it. Otherwise that time is updated_at.
ALTER TABLE queen.kv ADD COLUMN expiry_set_at timestamptz;

-- Now records in lease_acquired_at when a retry delay began.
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
        batch_end = CASE WHEN NOT move_cursor.is_over THEN c.batch_end END,
        worker_id = CASE WHEN NOT move_cursor.is_over THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT move_cursor.is_over THEN c.lease_expires_at END,
        lease_acquired_at = CASE WHEN move_cursor.not_before IS NOT NULL THEN clock_timestamp()
                                 WHEN NOT move_cursor.is_over THEN c.lease_acquired_at END,
        not_before = move_cursor.not_before
    WHERE c.ctid = previous.place;
END $$;

-- Now sets is_absolute.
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
        -- listing applies staged timers in key order, and those that it applies can fire before the others are applied.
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
