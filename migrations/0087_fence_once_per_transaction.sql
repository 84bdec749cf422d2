-- Keys, timers and dead letters are written in batches, and a trigger call more than doubles the cost of a row. Their triggers now skip
-- the rows of a tenant that the transaction has just found to be unfenced. This is safe because the transaction has held a table lock
-- since before that check, so a move waits for it to end (src/store/tenant_states/barrier.rs).

CREATE OR REPLACE FUNCTION queen.fence_row() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owner uuid := coalesce(NEW.tenant, OLD.tenant);
    ignored text;
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_states s WHERE s.tenant = owner) THEN
        -- The dead letters of a deleted queue are no longer the tenant's data.
        IF TG_TABLE_NAME = 'dead_letters' AND TG_OP = 'DELETE' THEN
            IF NOT EXISTS (SELECT FROM queen.queues q WHERE q.id = OLD.queue_id) THEN
                RETURN OLD;
            END IF;
        END IF;
        PERFORM queen.check_tenant(owner, TG_OP = 'DELETE');
    ELSE
        -- An assignment is cheaper than PERFORM. Rolling back to a savepoint undoes the setting together with the table lock.
        ignored := set_config('queen.checked_tenant', owner::text, true);
    END IF;
    RETURN CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
END $$;

DO $$
DECLARE
    name text;
    definition constant text := 'CREATE OR REPLACE TRIGGER %s BEFORE %s ON queen.%I FOR EACH ROW '
        'WHEN (%s.tenant::text IS DISTINCT FROM current_setting(''queen.checked_tenant'', true)) EXECUTE FUNCTION queen.fence_row()';
BEGIN
    FOREACH name IN ARRAY ARRAY['timers', 'kv', 'dead_letters'] LOOP
        EXECUTE format(definition, 'fence', 'INSERT OR UPDATE', name, 'NEW');
        EXECUTE format(definition, 'fence_deleted', 'DELETE', name, 'OLD');
    END LOOP;
END $$;
