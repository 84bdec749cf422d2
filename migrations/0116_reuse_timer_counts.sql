-- With a maxTimers quota, every delayed push from SQL counted all of the tenant's timers. It now reuses a recent count for as long as
-- that count shows that the quota cannot have been reached.

-- Losing a row only causes another count.
CREATE UNLOGGED TABLE queen.timer_counts (
    tenant     uuid PRIMARY KEY,
    timers     bigint NOT NULL,
    id_sum     bigint NOT NULL,
    counted_at timestamptz NOT NULL
);

-- Applies the limits that a broker applies to timers scheduled over HTTP. `field` names the option that set the delay.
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
