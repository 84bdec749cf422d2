-- Adds (sign 1) or subtracts (-1) the last 40 bits of an import's id in the last 60 bits of a UUID. Unlike random ids, the results keep
-- their order, which is also the order of dead letters and of timers that are due together.
CREATE OR REPLACE FUNCTION queen.shifted_id(id uuid, import uuid, sign integer) RETURNS uuid LANGUAGE sql STABLE AS $$
    SELECT (left(id::text, 20) || lpad(to_hex((('x' || right(replace(id::text, '-', ''), 15))::bit(60)::bigint
        + sign * ('x' || right(import::text, 10))::bit(40)::bigint) & ((1::bigint << 60) - 1)), 15, '0'))::uuid
$$;
GRANT EXECUTE ON FUNCTION queen.shifted_id TO PUBLIC;

-- Whether a file can be imported again. That is so if its import was discarded, or if one of the imported queues has since been deleted.
-- A file without queues can hold timers and staged messages, which create their queue later. Its import is obsolete once they and that
-- queue are gone.
CREATE OR REPLACE FUNCTION queen.is_obsolete(i queen.imports) RETURNS SETOF boolean LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN i.queue_ids IS NULL THEN (SELECT s.state = 'importing' FROM queen.tenant_states s WHERE s.tenant = i.id) IS NOT TRUE
        WHEN i.queue_ids <> '{}' THEN (SELECT count(*) FROM queen.queues WHERE id = ANY (i.queue_ids)) < cardinality(i.queue_ids)
        ELSE NOT i.counts::jsonb ?| '{timer,staged}' OR coalesce(
            (SELECT 1 FROM queen.queues o WHERE o.tenant = i.tenant AND queen.matches_name(o.name, i.queue) LIMIT 1),
            (SELECT 1 FROM queen.timers o WHERE o.tenant = i.tenant AND queen.matches_name(o.queue, i.queue) LIMIT 1),
            (SELECT 1 FROM queen.staged_timers o WHERE o.tenant = i.tenant AND queen.matches_name(o.queue, i.queue) LIMIT 1),
            (SELECT 1 FROM queen.staged_messages o WHERE o.tenant = i.tenant AND queen.matches_name(o.queue, i.queue) LIMIT 1)) IS NULL END
$$;
GRANT EXECUTE ON FUNCTION queen.is_obsolete TO PUBLIC;
