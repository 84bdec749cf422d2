-- Keeps partitions and cursors unique without a unique index (docs/internals/decisions/storage.md).
--
-- The locks are rows of queen.key_locks. An insertion into its unique index waits for any open transaction that has inserted the same
-- value, even if that transaction has deleted its row again. The functions are volatile, so under READ COMMITTED their last statement sees
-- the rows of every transaction that held one of the locks before.

-- Locks partition names until the transaction ends, and returns those that exist. The caller may insert the others. `new_ids` are the ids
-- that the caller has drawn, and `first_id` and `last_id` are their bounds. One of them can be in use only if the sequence has been set
-- back, or was not copied with the table, as in logical replication.
CREATE OR REPLACE FUNCTION queen.lock_partition_keys(queue_ids int[], names text[], new_ids bigint[], first_id bigint, last_id bigint)
RETURNS TABLE (queue_id int, name text)
LANGUAGE plpgsql ROWS 10 AS $$
DECLARE
    locks tid[];
    used_id bigint;
    flag text := set_config('queen.locks_keys', 'on', true);
BEGIN
    WITH locked AS (
        INSERT INTO queen.key_locks SELECT DISTINCT hashtextextended(unnest(names) COLLATE "C", unnest(queue_ids)) ORDER BY 1 RETURNING ctid)
    SELECT array_agg(ctid), (SELECT p.id FROM queen.log_partitions p
                             WHERE p.id BETWEEN first_id AND lock_partition_keys.last_id AND p.id + 0 = ANY (new_ids) LIMIT 1)
    INTO locks, used_id FROM locked;
    IF used_id IS NOT NULL THEN
        RAISE EXCEPTION 'the sequence queen.log_partitions_id_seq returned the id %, which is in use', used_id
            USING ERRCODE = 'unique_violation', HINT = 'Set the sequence to the highest id in queen.log_partitions.';
    END IF;
    RETURN QUERY WITH deleted AS (DELETE FROM queen.key_locks WHERE ctid = ANY (locks))
    SELECT u.queue_id, u.name FROM (SELECT unnest(queue_ids) AS queue_id, unnest(names) AS name) u
    CROSS JOIN LATERAL (SELECT FROM queen.log_partitions p WHERE p.queue_id = u.queue_id AND p.name BETWEEN u.name AND u.name
                        ORDER BY p.name DESC LIMIT 1) p;
END $$;
GRANT EXECUTE ON FUNCTION queen.lock_partition_keys TO PUBLIC;

-- Inserts those of the partitions whose names are free, and returns them. Each gets its final values, so that no update follows, and is
-- registered for retention if the caller stores messages in it. The first of them is committed at the statement's time, and the last one
-- `leads_ms` later. The caller must have locked the queues against deletion.
CREATE OR REPLACE FUNCTION queen.insert_partitions(
    ids bigint[], queue_ids int[], names text[], bases bigint[], last_offsets bigint[], leads_ms int[])
RETURNS TABLE (id bigint, address tid) LANGUAGE plpgsql ROWS 10 AS $$
#variable_conflict use_column
BEGIN
    RETURN QUERY WITH created AS (
        INSERT INTO queen.log_partitions AS p (id, queue_id, name, last_offset, log_start, txns_start, initial_offset, last_write_at, created_at)
        OVERRIDING SYSTEM VALUE
        SELECT DISTINCT ON (queue_id, name COLLATE "C") id, queue_id, name, last_offset, base, base, nullif(base, 0),
            statement_timestamp() + coalesce(lead_ms, 0) * interval '1 millisecond', CASE WHEN lead_ms > 0 THEN statement_timestamp() END
        FROM (SELECT unnest(ids), unnest(queue_ids), unnest(names), unnest(bases), unnest(last_offsets), unnest(leads_ms))
            AS n (id, queue_id, name, base, last_offset, lead_ms)
        WHERE (queue_id, name) NOT IN (
            SELECT k.* FROM (SELECT min(id), max(id) FROM unnest(ids) id) a, queen.lock_partition_keys(queue_ids, names, ids, a.min, a.max) k)
        ORDER BY queue_id, name COLLATE "C" ON CONFLICT DO NOTHING
        RETURNING id, ctid, log_start, CASE WHEN last_offset >= log_start THEN p END AS filled)
    SELECT id, ctid FROM created
    WHERE filled IS NULL OR (SELECT queen.list_by_age(ARRAY (SELECT filled FROM created), ARRAY (SELECT log_start FROM created)));
END $$;
GRANT EXECUTE ON FUNCTION queen.insert_partitions TO PUBLIC;

-- Locks cursor keys until the transaction ends, and returns those that exist. The caller may insert the others. A group's cursors in 64
-- consecutive partitions share one lock, because they are usually created together.
CREATE OR REPLACE FUNCTION queen.lock_cursor_keys(partition_ids bigint[], group_ids int[]) RETURNS TABLE (partition_id bigint, group_id int)
LANGUAGE plpgsql ROWS 10 AS $$
DECLARE
    locks tid[];
    flag text := set_config('queen.locks_keys', 'on', true);
BEGIN
    WITH locked AS (
        INSERT INTO queen.key_locks SELECT DISTINCT hashint8extended(unnest(partition_ids) / 64, unnest(group_ids)) ORDER BY 1
        RETURNING ctid)
    SELECT array_agg(ctid) INTO locks FROM locked;
    RETURN QUERY WITH deleted AS (DELETE FROM queen.key_locks WHERE ctid = ANY (locks))
    SELECT u.id, u.group_id FROM (SELECT unnest(partition_ids) AS id, unnest(group_ids) AS group_id) u
    CROSS JOIN LATERAL (SELECT FROM queen.log_consumers c WHERE c.partition_id = u.id AND c.group_id BETWEEN u.group_id AND u.group_id
                        ORDER BY c.group_id DESC LIMIT 1) c;
END $$;
GRANT EXECUTE ON FUNCTION queen.lock_cursor_keys TO PUBLIC;

-- Trigger: rejects duplicate partitions and cursors from statements that have not locked their keys. An operator's INSERT is an example.
-- Migration 156 creates the triggers, because a table gets one only when it loses its unique indexes.
CREATE OR REPLACE FUNCTION queen.reject_duplicate_keys() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    IF TG_TABLE_NAME = 'log_partitions' THEN
        PERFORM queen.lock_partition_keys(array_agg(n.queue_id), array_agg(n.name), NULL, NULL, NULL) FROM inserted n;
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.log_partitions p WHERE p.queue_id = n.queue_id AND p.name = n.name) > 1
           OR (SELECT count(*) FROM queen.log_partitions p WHERE p.id = n.id) > 1;
    ELSE
        PERFORM queen.lock_cursor_keys(array_agg(n.partition_id), array_agg(n.group_id)) FROM inserted n;
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.log_consumers c WHERE c.partition_id = n.partition_id AND c.group_id = n.group_id) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    PERFORM set_config('queen.locks_keys', '', true);
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.reject_duplicate_keys TO PUBLIC;
