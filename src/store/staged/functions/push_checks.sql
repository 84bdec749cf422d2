-- The checks and errors of pushes from SQL.

-- Validates headers by the rules of src/broker/messages/headers.rs. Returns them as compact JSON, or NULL if there are none.
CREATE OR REPLACE FUNCTION queen.checked_headers(headers jsonb) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    name text;
    value jsonb;
    folded text;
    seen text[] := '{}';
    members text[] := '{}';
    bytes bigint := 0;
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        PERFORM queen.refuse_value('options.headers must be an object whose values are strings');
    END IF;
    FOR name, value IN SELECT * FROM jsonb_each(headers) LOOP
        folded := lower(name COLLATE "C");
        IF name COLLATE "C" !~ '^[A-Za-z0-9._-]{1,64}$' THEN
            PERFORM queen.refuse_value(format('options.headers: the name %s must have 1 to 64 characters from A-Z a-z 0-9 . _ -', to_json(left(name, 80))));
        ELSIF folded = ANY (seen) THEN
            PERFORM queen.refuse_value(format('options.headers.%s is given more than once', name));
        ELSIF starts_with(folded, 'queen-') THEN
            name := folded;
            PERFORM queen.check_reserved_header(name, value);
        END IF;
        IF jsonb_typeof(value) <> 'string' THEN
            PERFORM queen.refuse_value(format('options.headers.%s must be a string', name));
        ELSIF cardinality(members) = 64 THEN
            PERFORM queen.refuse_value('options.headers may have at most 64 headers');
        END IF;
        bytes := bytes + octet_length(name) + octet_length(convert_to(value #>> '{}', 'UTF8'));
        IF bytes > 8192 THEN
            PERFORM queen.refuse_value('options.headers may have at most 8192 bytes of names and values');
        END IF;
        seen := seen || folded;
        members := members || format('"%s":%s', name, value);
    END LOOP;
    RETURN '{' || nullif(array_to_string(members, ','), '') || '}';
END $$;
REVOKE ALL ON FUNCTION queen.checked_headers FROM PUBLIC;

-- Raises unless an application may send this header, whose name starts with queen-.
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

-- Reads delayMs or deliverAt as milliseconds after `called_at`. Returns NULL if neither is given, and 0 for a time in the past.
CREATE OR REPLACE FUNCTION queen.checked_delay(delay jsonb, deliver_at jsonb, called_at timestamptz) RETURNS numeric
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
REVOKE ALL ON FUNCTION queen.checked_delay FROM PUBLIC;

-- Raises if the embedded database's disk is full.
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

-- Raises if the queue is at its maxStoredBytes or the embedded disk is full, and otherwise counts the payloads.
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
        INSERT INTO queen.queue_intake (queue_id, bytes)
        SELECT limited.id, queen.stored_bytes(coalesce(sum(octet_length(p) + 20), 0), count(*), 0) FROM unnest(payloads) p;
    END IF;
    RETURN true;
END $$;
REVOKE ALL ON FUNCTION queen.admit_push FROM PUBLIC;

-- Raises if scheduling is paused, or if delayed messages would exceed the brokers' limits or the tenant's quota. The same limits apply to
-- timers that are scheduled over HTTP. `field` names the option that set the delay.
CREATE OR REPLACE FUNCTION queen.admit_timers(tenant uuid, queue text, key text, payloads text[], delay_ms numeric, field text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    limits jsonb := queen.timer_limits();
    quota queen.kv_quota;
    horizon bigint;
    pending bigint;
    ids_used bigint;
BEGIN
    IF EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'timers_schedule_enabled' AND s.value -> 'enabled' = 'false') THEN
        RAISE EXCEPTION 'options.%: scheduling timers is paused by the operator', field USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    SELECT * INTO quota FROM queen.kv_quota q WHERE q.tenant = admit_timers.tenant;
    IF NOT FOUND AND tenant <> queen.default_tenant() AND (limits -> 'requireGrant')::boolean THEN
        RAISE EXCEPTION 'options.%: this tenant has no quota for keys and timers', field
            USING ERRCODE = 'insufficient_privilege', HINT = 'An operator must grant one, or set REGENT_KV_REQUIRE_GRANT=false.';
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
    -- Every new timer takes an id from one of these sequences, so their growth is an upper bound of the timers added since a count. A
    -- count expires because it misses the timers that were uncommitted at the time.
    ids_used := (SELECT last_value + is_called::int FROM queen.row_ids) + (SELECT last_value + is_called::int FROM queen.staged_timers_id_seq);
    IF EXISTS (SELECT FROM queen.timer_counts c WHERE c.tenant = admit_timers.tenant
                 AND clock_timestamp() - c.counted_at BETWEEN interval '0' AND interval '10 seconds'
                 AND ids_used - c.id_sum BETWEEN 0 AND quota.max_timers - c.timers - cardinality(payloads)) THEN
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
    -- Saving the count must not make the application wait or fail, and needs a current snapshot. A small count is cheap to repeat.
    ELSIF pending >= 1000 AND current_setting('transaction_isolation') = 'read committed'
        AND pg_try_advisory_xact_lock(hashtextextended('timer count of ' || tenant, 0)) THEN
        INSERT INTO queen.timer_counts VALUES (admit_timers.tenant, pending, ids_used, clock_timestamp())
        ON CONFLICT ON CONSTRAINT timer_counts_pkey
        DO UPDATE SET timers = excluded.timers, id_sum = excluded.id_sum, counted_at = excluded.counted_at;
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.admit_timers FROM PUBLIC;

-- Raises if this key names a repeating timer, which a delayed message must not replace or cancel. The lookup is that of `row_named` in
-- src/store/names.rs.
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

-- Returns the limits on timers that the brokers have stored in system_state, or their defaults.
CREATE OR REPLACE FUNCTION queen.timer_limits() RETURNS jsonb
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT s.value FROM queen.system_state s WHERE s.key = 'timer_limits'),
                    '{"horizonSeconds": 157852800, "payloadBytesMax": 1048576, "requireGrant": true}');
END $$;
GRANT EXECUTE ON FUNCTION queen.timer_limits TO PUBLIC;

-- Raises the error for a push from SQL to an encrypted queue.
CREATE OR REPLACE FUNCTION queen.refuse_encrypted(queue text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'queue "%" encrypts its messages, and queen.push would store them unencrypted', queue
        USING ERRCODE = 'feature_not_supported', HINT = 'Push to it over HTTP.';
END $$;
REVOKE ALL ON FUNCTION queen.refuse_encrypted FROM PUBLIC;

-- Raises invalid_parameter_value with the given message.
CREATE OR REPLACE FUNCTION queen.refuse_value(message text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION '%', message USING ERRCODE = 'invalid_parameter_value';
END $$;
REVOKE ALL ON FUNCTION queen.refuse_value FROM PUBLIC;
