-- no-transaction
-- Replaces 13 indexes (docs/internals/decisions/one-index.md and uniqueness.md). Release 0.7.0 does the same in the background, so
-- each step may be done already, and is then skipped without a lock.
--
-- Each step commits, so that it locks only one table, and a lock timeout never undoes a long build.
DO $$
DECLARE
    -- The old name, the new name and the definition. Every key is an expression, because the planner can also enter an index by a later
    -- column, and prefers a freshly built one for its fewer levels.
    rivals constant text[] := ARRAY[
        ['deliveries_by_due', 'deliveries_by_due_time', 'deliveries (greatest(group_id), greatest(partition_id), greatest(due_at))'],
        ['dead_letters_group', 'dead_letters_by_group',
            'dead_letters (greatest(tenant), greatest(group_name), greatest(failed_at) DESC, greatest(id) DESC)'],
        ['dead_letters_message', 'dead_letters_by_message', 'dead_letters (greatest(partition_id), greatest(transaction_id))'],
        ['dead_letters_queue_group', 'dead_letters_by_queue_group',
            'dead_letters (greatest(queue_id), greatest(group_name), greatest(failed_at) DESC, greatest(id) DESC)'],
        ['queues_by_namespace', 'queues_of_namespace',
            'queues (greatest(tenant), greatest(namespace), (task || '''')) WHERE greatest(namespace) IS NOT NULL'],
        ['queues_by_task', 'queues_of_task', 'queues (greatest(tenant), greatest(task)) WHERE greatest(task) IS NOT NULL'],
        ['stream_shards_listing', 'stream_shards_by_state', 'stream_shards (greatest(state_id), greatest(wire_id))'],
        ['trace_names_message', 'trace_names_by_message',
            'trace_names (greatest(tenant), greatest(md5(name)), greatest(md5(transaction_id)))']];
    -- The table, its unique constraint, and the name and columns of the plain index that replaces it.
    keys constant text[] := ARRAY[
        ['log_partitions', 'log_partitions_pkey', 'log_partitions_by_id', 'id'],
        ['log_partitions', 'log_partitions_queue_id_name_key', 'log_partitions_by_name', 'queue_id, name'],
        ['log_consumers', 'log_consumers_pkey', 'log_consumers_by_key', 'partition_id, group_id'],
        ['kv', 'kv_pkey', 'kv_by_key', 'tenant, ns, key, row_id'],
        ['timers', 'timers_pkey', 'timers_by_key', 'tenant, queue, key, row_id']];
    item text[];
    target record;
    has_dependents boolean;
BEGIN
    -- Release 0.7.0 holds this lock while it builds. Waiting could deadlock, because a concurrent build waits for this transaction.
    IF NOT pg_try_advisory_lock(hashtext('queen.key_indexes')) THEN
        RAISE EXCEPTION 'release 0.7.0 is still replacing indexes in the background' USING ERRCODE = 'lock_not_available';
    END IF;

    -- An interrupted concurrent build leaves an invalid index.
    FOR target IN SELECT relname FROM pg_index JOIN pg_class c ON c.oid = indexrelid
        WHERE relnamespace = 'queen'::regnamespace AND NOT indisvalid AND relname = ANY (rivals[:][2:2] || keys[:][3:3])
    LOOP
        EXECUTE format('DROP INDEX queen.%I', target.relname);
        COMMIT;
    END LOOP;

    -- The statements of a running 0.7.0 have an index after each of these three steps, because they call queen.index_key.
    FOREACH item SLICE 1 IN ARRAY rivals LOOP
        CONTINUE WHEN to_regclass('queen.' || item[2]) IS NOT NULL;
        EXECUTE format('CREATE INDEX %I ON queen.%s', item[2], item[3]);
        COMMIT;
    END LOOP;
    IF (SELECT prosrc NOT LIKE '%greatest%' FROM pg_proc WHERE oid = 'queen.index_key'::regproc) THEN
        CREATE OR REPLACE FUNCTION queen.index_key(anyelement) RETURNS anyelement LANGUAGE sql IMMUTABLE AS 'SELECT greatest($1)';
        ALTER FUNCTION queen.end_due_scan RESET enable_sort;
        ALTER FUNCTION queen.find_next_due RESET enable_sort;
        ALTER FUNCTION queen.receive_due RESET enable_sort;
        ALTER FUNCTION queen.take_due RESET enable_sort;
        COMMIT;
    END IF;
    FOREACH item SLICE 1 IN ARRAY rivals LOOP
        CONTINUE WHEN to_regclass('queen.' || item[1]) IS NULL;
        EXECUTE format('DROP INDEX queen.%I', item[1]);
        COMMIT;
    END LOOP;

    -- A table with the trigger is done, so a primary key that an operator has added since then stays.
    FOR target IN SELECT c.oid, t.* FROM (VALUES ('log_partitions', 'keys'), ('log_consumers', 'keys'), ('kv', 'names'), ('timers', 'names'))
            AS t (name, locked) JOIN pg_class c ON c.oid = to_regclass('queen.' || t.name)
        WHERE EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p')
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'reject_duplicate_keys')
    LOOP
        EXECUTE format('LOCK TABLE queen.%I', target.name);
        -- A publication with a column list needs the primary key as its replica identity.
        has_dependents := EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = target.oid AND prattrs IS NOT NULL)
            OR EXISTS (SELECT FROM pg_constraint k JOIN pg_depend d
                ON (d.refclassid, d.refobjid) IN (('pg_constraint'::regclass, k.oid), ('pg_class'::regclass, k.conindid))
                WHERE k.conrelid = target.oid AND k.contype IN ('p', 'u') AND d.deptype = 'n');
        IF has_dependents THEN
            RAISE WARNING 'queen.% keeps its unique indexes, because a view, foreign key or publication depends on them; '
                'regent migrate says how to replace them', target.name;
        ELSE
            FOREACH item SLICE 1 IN ARRAY keys LOOP
                CONTINUE WHEN item[1] <> target.name;
                -- With B-tree deduplication, a backward scan would return the oldest version of a row first, instead of the newest.
                EXECUTE format('CREATE INDEX IF NOT EXISTS %I ON queen.%I (%s) WITH (deduplicate_items = off)', item[3], item[1], item[4]);
                EXECUTE format('ALTER TABLE queen.%I REPLICA IDENTITY FULL, DROP CONSTRAINT %I', item[1], item[2]);
            END LOOP;
            EXECUTE format('CREATE TRIGGER reject_duplicate_keys AFTER INSERT ON queen.%1$I REFERENCING NEW TABLE AS inserted '
                'FOR EACH STATEMENT WHEN (current_setting(''queen.locks_%2$s'', true) IS DISTINCT FROM ''on'') '
                'EXECUTE FUNCTION queen.reject_duplicate_%2$s()', target.name, target.locked);
        END IF;
        COMMIT;
    END LOOP;
    PERFORM pg_advisory_unlock(hashtext('queen.key_indexes'));
END $$;
