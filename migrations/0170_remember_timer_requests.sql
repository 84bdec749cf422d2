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

-- END functions
