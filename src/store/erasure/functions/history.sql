-- Keeps the message history that brokers have buffered from being written after its erasure.

-- Waits for running writes of history, and holds up new ones until the caller commits. So either the caller sees a write's rows, or the
-- write sees the caller's row in queen.erasures.
CREATE OR REPLACE FUNCTION queen.await_history_writes(owner uuid, queue_key text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT history_seconds IS NOT NULL FROM queen.queues WHERE tenant = owner AND name = queue_key) THEN
        PERFORM pg_advisory_xact_lock(1380404581, 0);
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.await_history_writes TO PUBLIC;

-- Returns which events of the partitions `parts` must not be written: those up to `until`, and with these id hashes unless that is NULL. It
-- reads only the erasures that are running or that affect events after `since`, the time of the oldest buffered event.
CREATE OR REPLACE FUNCTION queen.erased_history(parts bigint[], since timestamptz)
RETURNS TABLE (part bigint, id_hashes bytea[], until timestamptz) LANGUAGE plpgsql ROWS 10 AS $$
DECLARE
    e record;
    of_queue int;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404581, 0);
    FOR e IN
        SELECT *, history_from AS ends_at FROM queen.erasures WHERE history_from >= since UNION ALL
        SELECT *, 'infinity' FROM queen.erasures WHERE phase IN ('sources', 'log', 'message')
    LOOP
        IF e.txn IS NOT NULL THEN
            RETURN QUERY SELECT e.partition_id, e.hashes, e.ends_at WHERE e.hashes IS NOT NULL AND e.partition_id = ANY (parts);
        -- An end in the future comes from a wrong clock.
        ELSIF e.phase <> 'done' OR e.ends_at <= clock_timestamp() THEN
            of_queue := (SELECT id FROM queen.queues WHERE tenant = e.tenant AND name = e.queue);
            RETURN QUERY SELECT p.id, NULL::bytea[], e.ends_at FROM (
                SELECT id FROM queen.log_partitions WHERE queue_id = of_queue AND name = e.partition UNION ALL
                SELECT u.id FROM unnest(parts) AS u (id)
                WHERE e.partition IS NULL AND (SELECT queue_id FROM queen.log_partitions WHERE id = u.id) = of_queue) p;
        END IF;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.erased_history TO PUBLIC;

-- Deletes the traces and the history of a removed message, or of one of its copies.
CREATE OR REPLACE FUNCTION queen.erase_records(erasure uuid, part bigint, wire_id uuid, message_key text, id_hash bytea) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    e record;
BEGIN
    UPDATE queen.erasures SET hashes = array_append(array_remove(hashes, id_hash), id_hash), partition_id = coalesce(partition_id, part)
    WHERE id = erasure RETURNING tenant, queue INTO e;
    PERFORM queen.delete_traces(ARRAY (SELECT id FROM queen.traces WHERE partition = wire_id AND transaction_id = message_key AND tenant = e.tenant));
    PERFORM queen.await_history_writes(e.tenant, e.queue);
    DELETE FROM queen.message_events WHERE partition_id = part AND hash = id_hash;
END $$;
GRANT EXECUTE ON FUNCTION queen.erase_records TO PUBLIC;
