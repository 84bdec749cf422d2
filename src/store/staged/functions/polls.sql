-- Finds what applications have staged since a broker's previous poll (`staged.rs`). The planner inlines these functions.

-- The ranges of the transactions that may have committed after a snapshot, given those that were open in it, and its `xmax`.
CREATE OR REPLACE FUNCTION queen.new_writers(open text[], next text) RETURNS TABLE (low xid8, high xid8) LANGUAGE sql STABLE AS $$
    SELECT writer::xid8, coalesce(nullif(writer, next)::xid8, '18446744073709551615') FROM unnest(open || next) AS writer
$$;
GRANT EXECUTE ON FUNCTION queen.new_writers TO PUBLIC;

-- The messages that no broker has stored yet, in push order, after the id `after` or else from the first one that is newer than the
-- snapshot. There is always a row, with the new snapshot. The other parameters name a snapshot in which the messages must be visible,
-- and the partitions and queues to skip. The usual poll omits them, because PostgreSQL initializes even the unused parts of a plan.
CREATE OR REPLACE FUNCTION queen.poll_staged(open text[], next text, after bigint, rows_max bigint, bytes_max bigint,
    visible_in text DEFAULT NULL, skipped_tenants uuid[] DEFAULT NULL, skipped_queues text[] DEFAULT NULL,
    skipped_partitions text[] DEFAULT NULL, busy_tenants uuid[] DEFAULT NULL, busy_queues text[] DEFAULT NULL)
RETURNS TABLE (sight text, has_timers boolean, has_acks boolean, headers text, writer text, id bigint, tenant uuid, queue text,
    partition text, transaction_id text, payload text, bytes integer, staged_at timestamptz) LANGUAGE sql STABLE AS $$
    WITH found AS MATERIALIZED (SELECT *, sum(bytes) OVER (ORDER BY id) - bytes AS before FROM (
        SELECT *, octet_length(payload) + coalesce(octet_length(headers), 0) AS bytes FROM queen.staged_messages c
        WHERE c.id > coalesce(after, (SELECT min(id) - 1 FROM queen.new_writers(open, next) w,
                LATERAL (SELECT id FROM queen.staged_messages WHERE writer BETWEEN w.low AND w.high ORDER BY writer OFFSET 0) s))
            AND (visible_in IS NULL OR pg_visible_in_snapshot(c.writer, visible_in::pg_snapshot))
            AND (busy_tenants IS NULL OR (c.tenant, c.queue) NOT IN (SELECT * FROM unnest(busy_tenants, busy_queues)))
            AND (skipped_tenants IS NULL
                OR (c.tenant, c.queue, c.partition) NOT IN (SELECT * FROM unnest(skipped_tenants, skipped_queues, skipped_partitions)))
        ORDER BY c.id LIMIT rows_max) n)
    SELECT now.sight::text, now.has_timers, now.has_acks, f.headers, f.writer::text, f.id, f.tenant, f.queue::text, f.partition::text,
        f.transaction_id::text, CASE WHEN f.bytes <= bytes_max THEN f.payload END, f.bytes, f.staged_at
    FROM (SELECT pg_current_snapshot() AS sight,
        EXISTS (SELECT FROM queen.new_writers(open, next) w,
            LATERAL (SELECT FROM queen.staged_timers WHERE writer BETWEEN w.low AND w.high ORDER BY writer OFFSET 0) s) AS has_timers,
        EXISTS (SELECT FROM queen.new_writers(open, next) w,
            LATERAL (SELECT FROM queen.staged_acks WHERE writer BETWEEN w.low AND w.high ORDER BY writer OFFSET 0) s) AS has_acks) now
    LEFT JOIN found f ON f.before < bytes_max ORDER BY f.id
$$;
GRANT EXECUTE ON FUNCTION queen.poll_staged TO PUBLIC;
