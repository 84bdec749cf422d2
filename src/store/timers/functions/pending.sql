-- Reads pending timers, including the changes that applications have committed from SQL and no broker has applied yet. The planner
-- inlines these functions.

-- Returns a row if a change of the timer is waiting in `queen.staged_timers`.
CREATE OR REPLACE FUNCTION queen.staged_change(tenant uuid, queue text, key text) RETURNS SETOF boolean LANGUAGE sql STABLE AS $$
    SELECT true FROM queen.staged_timers WHERE (tenant, queue, key) = ($1, $2, $3) LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.staged_change TO PUBLIC;

-- Whether a staged timer is deduplicated when it is due. That needs a transaction id, and a key that `queen.push` has generated, because
-- successive jobs under the application's own key may share an id.
CREATE OR REPLACE FUNCTION queen.staged_deduplicates(transaction_id text, key text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT $1 IS NOT NULL AND $2 ~ '^push-[0-9]{20}-[0-9a-f-]{36}$'
$$;
GRANT EXECUTE ON FUNCTION queen.staged_deduplicates TO PUBLIC;

-- The range of `queen.pending_timers`.
CREATE OR REPLACE FUNCTION queen.is_timer_between(queue text, key text, first_queue text, first_key text, end_key text, spans_queues boolean)
RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN spans_queues THEN (queue, key) >= (first_queue, first_key)
        ELSE queue = first_queue AND key >= first_key AND key < end_key END
$$;
GRANT EXECUTE ON FUNCTION queen.is_timer_between TO PUBLIC;

-- The pending timers of a queue from `first_key` up to `end_key`, or with `spans_queues`, which must be a constant, all of the tenant's
-- from there on, in the order of their names. They are the unchanged timers, and the latest changes that are no cancellations. Compare the
-- result with `COLLATE "C"`, because the columns of a function have the default collation. The first key after `k` is `k || chr(1)`.
CREATE OR REPLACE FUNCTION queen.pending_timers(of_tenant uuid, first_queue text, first_key text DEFAULT '',
    end_key text DEFAULT queen.last_name(), rows_max bigint DEFAULT NULL, spans_queues boolean DEFAULT false)
RETURNS TABLE (tenant uuid, queue text, key text, partition text, txn text, message_id uuid, producer_sub text, is_zstd boolean,
    is_encrypted boolean, came_encrypted boolean, deliver_at timestamptz, attempts integer, last_error text, created_at timestamptz,
    updated_at timestamptz, repeat text, headers text, deduplicates boolean, payload bytea, payload_bytes integer)
LANGUAGE sql STABLE AS $$
    SELECT * FROM ((SELECT tenant, queue, key, partition, txn, message_id, producer_sub, is_zstd, is_encrypted, came_encrypted, deliver_at, attempts,
        last_error, created_at, updated_at, repeat, headers, deduplicates, payload, octet_length(payload)
    FROM queen.timers t
    WHERE tenant = of_tenant AND queen.is_timer_between(queue, key, first_queue, first_key, end_key, spans_queues)
        -- The first subquery runs once, and usually saves a lookup for each timer.
        AND ((SELECT true FROM queen.staged_timers
                WHERE tenant = of_tenant AND queen.is_timer_between(queue, key, first_queue, first_key, end_key, spans_queues) LIMIT 1) IS NULL
            OR (SELECT * FROM queen.staged_change(t.tenant, t.queue, t.key)) IS NULL)
    ORDER BY queue, key LIMIT rows_max)
    UNION ALL
    (SELECT tenant, queue::text, key, partition::text, coalesce(transaction_id::text, message_id::text) COLLATE "default", message_id,
        NULL::text, false, false, false, deliver_at, 0, NULL::text,
        coalesce((SELECT created_at FROM queen.timer_by_name(c.tenant, c.queue, c.key)), staged_at), staged_at, NULL::text, headers,
        queen.staged_deduplicates(transaction_id, key), convert_to(payload, 'UTF8'), octet_length(payload)
    FROM queen.staged_timers c
    WHERE tenant = of_tenant AND queen.is_timer_between(queue, key, first_queue, first_key, end_key, spans_queues) AND deliver_at IS NOT NULL
        AND (SELECT true FROM queen.staged_timers s WHERE (s.tenant, s.queue, s.key) = (c.tenant, c.queue, c.key) AND s.id > c.id LIMIT 1) IS NULL
    ORDER BY queue, key LIMIT rows_max)) pending
    -- Within one queue, sorting by it too would keep the planner from merging the two parts.
    ORDER BY CASE WHEN spans_queues THEN queue END, key LIMIT rows_max
$$;
GRANT EXECUTE ON FUNCTION queen.pending_timers TO PUBLIC;

-- Identifies a queue in a plan (`turns.rs`). A collision only makes a queue wait for the next plan.
CREATE OR REPLACE FUNCTION queen.queue_hash(tenant uuid, queue text) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended($2, uuid_hash($1))
$$;
GRANT EXECUTE ON FUNCTION queen.queue_hash TO PUBLIC;
