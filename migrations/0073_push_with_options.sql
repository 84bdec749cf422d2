-- The options of queen.push and queen.push_many, and queen.cancel_timer (docs/sql-options.md).
-- Function bodies contain no backslash, because the caller's standard_conforming_strings decides how they are parsed.

CREATE FUNCTION queen.refuse_value(message text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION '%', message USING ERRCODE = 'invalid_parameter_value';
END $$;

-- Validates headers by the rules of src/broker/messages/headers.rs. Returns them as compact JSON, or NULL if there are none.
CREATE FUNCTION queen.checked_headers(headers jsonb) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    name text;
    value jsonb;
    members text[] := '{}';
    bytes bigint := 0;
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        PERFORM queen.refuse_value('options.headers must be an object whose values are strings');
    END IF;
    FOR name, value IN SELECT * FROM jsonb_each(headers) LOOP
        IF name COLLATE "C" !~ '^[a-z0-9._-]{1,64}$' THEN
            PERFORM queen.refuse_value(format('options.headers: the name %s must have 1 to 64 characters from a-z 0-9 . _ -', to_json(left(name, 80))));
        ELSIF starts_with(name, 'queen-') THEN
            PERFORM queen.refuse_value(format('options.headers.%s: names that start with queen- are reserved', name));
        ELSIF jsonb_typeof(value) <> 'string' THEN
            PERFORM queen.refuse_value(format('options.headers.%s must be a string', name));
        ELSIF cardinality(members) = 64 THEN
            PERFORM queen.refuse_value('options.headers may have at most 64 headers');
        END IF;
        bytes := bytes + octet_length(name) + octet_length(convert_to(value #>> '{}', 'UTF8'));
        IF bytes > 8192 THEN
            PERFORM queen.refuse_value('options.headers may have at most 8192 bytes of names and values');
        END IF;
        members := members || format('"%s":%s', name, value);
    END LOOP;
    RETURN '{' || nullif(array_to_string(members, ','), '') || '}';
END $$;

-- Reads delayMs or deliverAt as milliseconds after `called_at`. Returns NULL if there is neither, and 0 for a time in the past.
CREATE FUNCTION queen.checked_delay(delay jsonb, deliver_at jsonb, called_at timestamptz) RETURNS numeric
LANGUAGE plpgsql AS $$
DECLARE
    stamp text := upper(deliver_at #>> '{}' COLLATE "C");
BEGIN
    IF deliver_at IS NULL THEN
        IF jsonb_typeof(delay) <> 'number' OR delay < '0' THEN
            PERFORM queen.refuse_value('options.delayMs must be a number of milliseconds, 0 or more');
        END IF;
        RETURN delay::numeric;
    ELSIF delay IS NOT NULL THEN
        PERFORM queen.refuse_value('options.delayMs and options.deliverAt cannot be used together');
    END IF;
    -- This form means the same under every DateStyle and TimeZone.
    IF stamp COLLATE "C" ~ '^[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9]{2}:[0-9]{2}(:[0-9]{2}([.][0-9]{1,9})?)?(Z|[+-][0-9]{2}(:?[0-9]{2})?)$' THEN
        BEGIN
            RETURN greatest(extract(epoch FROM replace(stamp, 'Z', '+00')::timestamptz - called_at) * 1000, 0);
        EXCEPTION WHEN data_exception THEN
            NULL;
        END;
    END IF;
    PERFORM queen.refuse_value('options.deliverAt must be an ISO 8601 time with a UTC offset, such as "2031-05-17T09:30:00Z"');
END $$;

-- Applies the limits that a broker applies to timers scheduled over HTTP. `field` names the option that set the delay.
CREATE FUNCTION queen.admit_timers(tenant uuid, queue text, key text, payloads text[], delay_ms numeric, field text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    limits jsonb := queen.timer_limits();
    quota queen.kv_quota;
    horizon bigint;
    pending bigint;
BEGIN
    IF EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'timers_schedule_enabled' AND s.value -> 'enabled' = 'false') THEN
        RAISE EXCEPTION 'options.%: scheduling timers is paused by the operator', field USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    SELECT * INTO quota FROM queen.kv_quota q WHERE q.tenant = admit_timers.tenant;
    IF NOT FOUND AND tenant <> queen.default_tenant() AND (limits -> 'requireGrant')::boolean THEN
        RAISE EXCEPTION 'options.%: this tenant has no quota for keys and timers', field
            USING ERRCODE = 'insufficient_privilege', HINT = 'An operator must grant one, or set QUEEN_KV_REQUIRE_GRANT=false.';
    END IF;
    horizon := least((limits -> 'horizonSeconds')::bigint, quota.max_horizon_seconds);
    IF delay_ms > horizon * 1000 THEN
        PERFORM queen.refuse_value(format('options.%s may be at most %s seconds ahead', field, horizon));
    END IF;
    IF EXISTS (SELECT FROM unnest(payloads) p WHERE octet_length(p) > (limits -> 'payloadBytesMax')::bigint) THEN
        PERFORM queen.refuse_value(format('the payload of a delayed message may be at most %s bytes long', limits -> 'payloadBytesMax'));
    END IF;
    IF quota.max_timers IS NULL THEN
        RETURN;
    END IF;
    pending := (SELECT count(*) FROM queen.timers t WHERE t.tenant = admit_timers.tenant)
        + (SELECT count(*) FROM queen.staged_timers s WHERE s.tenant = admit_timers.tenant);
    IF pending + cardinality(payloads) > quota.max_timers THEN
        -- The exact count is slower. The latest change of each timer decides whether it counts. The timer that this call replaces does not.
        SELECT count(*) FILTER (WHERE n.is_set AND (n.queue, n.key) IS DISTINCT FROM (admit_timers.queue, admit_timers.key)) INTO pending
        FROM (SELECT DISTINCT ON (a.queue, a.key) a.* FROM (
                SELECT t.queue, t.key, 0 AS id, true AS is_set FROM queen.timers t WHERE t.tenant = admit_timers.tenant
                UNION ALL
                SELECT s.queue, s.key, s.id, s.deliver_at IS NOT NULL FROM queen.staged_timers s WHERE s.tenant = admit_timers.tenant) a
              ORDER BY a.queue, a.key, a.id DESC) n;
        IF pending + cardinality(payloads) > quota.max_timers THEN
            RAISE EXCEPTION 'options.%: this tenant may have at most % pending timers', field, quota.max_timers
                USING ERRCODE = 'configuration_limit_exceeded';
        END IF;
    END IF;
END $$;

-- A UUID version 7 of the due time, like `id_due_at` in src/broker/timers/mod.rs. The time of the call follows it, so that messages
-- with the same due time sort in the order of their calls.
CREATE FUNCTION queen.timer_message_id(due_at timestamptz, called_at timestamptz) RETURNS uuid
LANGUAGE plpgsql AS $$
DECLARE
    due bigint := extract(epoch FROM due_at) * 1000000;
    called bigint := extract(epoch FROM called_at) * 1000000;
BEGIN
    RETURN lpad(to_hex(due / 1000), 12, '0') || '7' || lpad(to_hex(due % 1000 * 4096 / 1000), 3, '0')
        || '8' || right(to_hex(called), 11) || left(gen_random_uuid()::text, 4);
END $$;

CREATE FUNCTION queen.caller_tenant() RETURNS uuid
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
END $$;

-- Stages messages that have options, and returns their number.
CREATE FUNCTION queen.push_with_options(queue text, partitions text[], payloads text[], transaction_ids text[], options jsonb)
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
        INSERT INTO queen.staged_timers (tenant, queue, key, deliver_at, message_id, partition, transaction_id, payload, headers)
        SELECT owner, push_with_options.queue,
            coalesce(timer_key, 'push-' || to_char(d.at AT TIME ZONE INTERVAL '0', 'YYYYMMDDHH24MISSUS') || '-' || gen_random_uuid()),
            d.at, queen.timer_message_id(d.at, called_at),
            coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json, header_text
        FROM unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
        CROSS JOIN LATERAL (SELECT due_at + (m.nth - 1) * interval '1 microsecond' AS at) d
        ORDER BY m.nth;
    END IF;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    PERFORM queen.ring();
    RETURN pushed;
END $$;

-- A call without options stays a single INSERT.
CREATE OR REPLACE FUNCTION queen.push(queue text, partition text, payload text, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF options <> '{}' THEN
        PERFORM queen.push_with_options(queue, ARRAY[partition], ARRAY[payload], ARRAY[transaction_id], options);
        RETURN;
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push.queue, coalesce(nullif(push.partition, ''), 'Default'), nullif(push.transaction_id, ''), push.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push.queue
    WHERE q.encryption_enabled IS NOT TRUE;
    IF NOT FOUND THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;

CREATE OR REPLACE FUNCTION queen.push_many(queue text, partitions text[], payloads text[], transaction_ids text[] DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    pushed bigint;
BEGIN
    IF cardinality(partitions) <> cardinality(payloads) OR cardinality(transaction_ids) <> cardinality(payloads) THEN
        RAISE EXCEPTION 'there must be as many partitions and transaction ids as payloads: % payloads, % partitions, % transaction ids',
            cardinality(payloads), cardinality(partitions), cardinality(transaction_ids) USING ERRCODE = 'array_subscript_error';
    END IF;
    IF options <> '{}' THEN
        RETURN queen.push_with_options(queue, partitions, payloads, transaction_ids, options);
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push_many.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push_many.queue
    CROSS JOIN unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
    WHERE q.encryption_enabled IS NOT TRUE
    ORDER BY m.nth;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    IF pushed > 0 THEN
        PERFORM queen.ring();
    ELSIF cardinality(payloads) > 0 THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    RETURN pushed;
END $$;

-- Returns nothing, because the timer can still fire, or be scheduled again, before the caller commits.
CREATE FUNCTION queen.cancel_timer(queue text, timer_key text)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF coalesce(octet_length(timer_key), 0) NOT BETWEEN 1 AND 512 THEN
        PERFORM queen.refuse_value('timer_key must have 1 to 512 bytes');
    END IF;
    INSERT INTO queen.staged_timers (tenant, queue, key) VALUES (queen.caller_tenant(), queue, timer_key);
    PERFORM queen.ring();
END $$;

CREATE OR REPLACE PROCEDURE queen.grant_push(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('GRANT USAGE ON SCHEMA queen TO %s', role);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.interface_version(), queen.push(text, text, text, text, jsonb), '
        'queen.push(text, text, json, text, jsonb), queen.push(text, text, jsonb, text, jsonb), '
        'queen.push_many(text, text[], text[], text[], jsonb), queen.cancel_timer(text, text) TO %s', role);
    INSERT INTO queen.tenant_roles AS r (role, tenant)
    SELECT a.rolname, coalesce(grant_push.tenant, queen.default_tenant()) FROM pg_roles a WHERE a.oid = grant_push.role
    ON CONFLICT ON CONSTRAINT tenant_roles_pkey DO UPDATE SET tenant = coalesce(grant_push.tenant, r.tenant);
END $$;

-- PostgreSQL lets every role call a new function.
REVOKE ALL ON FUNCTION queen.refuse_value, queen.checked_headers, queen.checked_delay, queen.admit_timers, queen.timer_message_id,
    queen.caller_tenant, queen.push_with_options, queen.cancel_timer FROM PUBLIC;

-- Roles that may already push may also cancel.
DO $$
DECLARE
    pusher text;
BEGIN
    FOR pusher IN SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
                  FROM pg_proc p, aclexplode(p.proacl) a WHERE p.oid = 'queen.push(text, text, text, text, jsonb)'::regprocedure LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION queen.cancel_timer(text, text) TO %s', pusher);
    END LOOP;
END $$;
