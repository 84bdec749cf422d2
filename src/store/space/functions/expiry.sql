-- The rules that the statements of `expiry.rs` share. The planner inlines these functions.

-- Whether any queue lets its dead letters or its groups expire.
CREATE OR REPLACE FUNCTION queen.expiry_in_use() RETURNS TABLE (letters boolean, groups boolean) LANGUAGE sql STABLE AS $$
    SELECT (SELECT min(dead_letter_retention_seconds) FROM queen.queues WHERE dead_letter_retention_seconds > 0) IS NOT NULL,
        coalesce((SELECT min(group_expiry_seconds) FROM queen.queues WHERE group_expiry_seconds > 0),
            (SELECT min(group_id) FROM queen.group_uses WHERE group_id > 0)) IS NOT NULL
$$;
GRANT EXECUTE ON FUNCTION queen.expiry_in_use TO PUBLIC;

-- Returns the group of a row of queen.group_uses if it expires once its last use is before `idle_before`. The margin of that time
-- covers the lag of `used_at`. A pop by label shows only in its subscription, which is renewed each minute.
--
-- No group expires while a broker is not reporting, and a silent one counts for as long as a pop can wait on it. Consumers get the
-- expiry time to return after an interruption, but at most a minute if it affected only some brokers, and ten minutes otherwise.
CREATE OR REPLACE FUNCTION queen.expiring_group(of_group integer, expiry_seconds integer)
RETURNS TABLE (id integer, name text, queue_id integer, tenant uuid, queue text, deletes_completed boolean, idle_before timestamptz)
LANGUAGE sql STABLE AS $$
    SELECT g.id, g.name, g.queue_id, q.tenant, q.name, q.retention_enabled AND q.completed_retention_seconds > 0, q.idle_before
    FROM (SELECT * FROM queen.consumer_groups WHERE id = of_group OFFSET 0) g,
        LATERAL (SELECT *, now() - make_interval(secs => group_expiry_seconds * 1.02 + 3) AS idle_before
            FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE q.group_expiry_seconds = expiry_seconds AND NOT q.fenced AND q.paused_at IS NULL AND g.name <> ALL (q.paused_groups)
        AND (SELECT 1 FROM queen.label_subscriptions s WHERE s.tenant = q.tenant AND s.group_name = g.name
            AND s.namespace IN ('', q.namespace) AND s.task IN ('', q.task) AND s.seen_at > q.idle_before - interval '2 minutes' LIMIT 1) IS NULL
        AND (SELECT 1 FROM queen.stream_queries s
            WHERE s.tenant = q.tenant AND s.source_queue = q.name AND s.consumer_group = g.name LIMIT 1) IS NULL
        AND expiry_seconds <= (
            SELECT least(CASE WHEN min(served) < 60 THEN min(served) END, CASE WHEN max(served) < 600 THEN max(served) END, 'infinity')
            FROM queen.brokers b, LATERAL (SELECT date_part('epoch', now() - b.serving_since) - 2 AS served) s
            WHERE b.last_seen > now() - interval '10 minutes'
            HAVING bool_and((b.uses_reported_at BETWEEN now() - interval '3 seconds' AND clock_timestamp()) IS TRUE))
$$;
GRANT EXECUTE ON FUNCTION queen.expiring_group TO PUBLIC;
