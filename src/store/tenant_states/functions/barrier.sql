-- Whether the tenant has pushes, timer changes or dead letters from SQL that no broker has processed yet.
CREATE OR REPLACE FUNCTION queen.has_staged_rows(owner uuid) RETURNS SETOF boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (SELECT FROM queen.staged_messages WHERE tenant = owner) OR EXISTS (SELECT FROM queen.staged_timers WHERE tenant = owner)
        OR EXISTS (SELECT FROM queen.staged_letters WHERE tenant = owner)
$$;
GRANT EXECUTE ON FUNCTION queen.has_staged_rows TO PUBLIC;
