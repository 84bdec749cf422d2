-- Stops the writes of a tenant that is being imported or moved (docs/internals/decisions/administration.md).

-- Raises unless a broker may write a tenant's rows. Returns true if the tenant is fenced and an import or purge is writing.
CREATE OR REPLACE FUNCTION queen.check_tenant(tenant uuid, is_deletion boolean) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
DECLARE
    state text;
BEGIN
    SELECT s.state INTO state FROM queen.tenant_states s WHERE s.tenant = check_tenant.tenant;
    IF state IS NULL OR state = 'draining' THEN
        RETURN false;
    END IF;
    -- An import or a purge sets this variable while it has the state locked.
    IF current_setting('queen.unfenced_tenant', true) IS DISTINCT FROM tenant::text
       OR NOT (state = 'importing' OR is_deletion AND state IN ('moved', 'discarded')) THEN
        PERFORM queen.refuse_tenant(tenant, state);
    END IF;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.check_tenant TO PUBLIC;

-- Applies check_tenant to a queue's tenant. Writes to partitions and cursors call it if the column fenced is true. It raises or returns
-- true.
CREATE OR REPLACE FUNCTION queen.check_queue(queue_id int) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    PERFORM queen.check_tenant((SELECT q.tenant FROM queen.queues q WHERE q.id = queue_id), false);
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.check_queue TO PUBLIC;

-- Raises RG421 for a tenant that has moved away, and RG429 for a tenant whose writes are held.
CREATE OR REPLACE FUNCTION queen.refuse_tenant(tenant uuid, state text) RETURNS void
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF state = 'moved' THEN
        RAISE EXCEPTION 'tenant % has moved to another database', tenant
            USING ERRCODE = 'RG421', HINT = 'Connect to the database of the cell that now has the tenant.';
    END IF;
    RAISE EXCEPTION 'tenant % is being moved, and its writes are held', tenant
        USING ERRCODE = 'RG429', HINT = 'Run the transaction again in a second.';
END $$;
GRANT EXECUTE ON FUNCTION queen.refuse_tenant TO PUBLIC;

-- Trigger: rejects the writes of a fenced tenant to a table that has the column tenant. Keys and timers are written often, so the usual
-- case takes one index lookup and no further call.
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
REVOKE ALL ON FUNCTION queen.fence_row FROM PUBLIC;
CREATE TRIGGER fence BEFORE DELETE ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.kv_quota FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.label_subscriptions FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.letter_jobs FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.move_tasks FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.queue_subscriptions FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.stream_queries FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.tenant_limits FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.traces FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.dead_letters FOR EACH ROW
WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant'::text, true))
EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.kv FOR EACH ROW
WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant'::text, true))
EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence BEFORE INSERT OR UPDATE ON queen.timers FOR EACH ROW
WHEN (new.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant'::text, true))
EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.dead_letters FOR EACH ROW
WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant'::text, true))
EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.kv FOR EACH ROW
WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant'::text, true))
EXECUTE FUNCTION queen.fence_row();
CREATE TRIGGER fence_deleted BEFORE DELETE ON queen.timers FOR EACH ROW
WHEN (old.tenant::text IS DISTINCT FROM current_setting('queen.checked_tenant'::text, true))
EXECUTE FUNCTION queen.fence_row();

-- Trigger: rejects the writes of a fenced tenant to queues, and sets the column fenced.
CREATE OR REPLACE FUNCTION queen.fence_queue() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    NEW.fenced := queen.check_tenant(NEW.tenant, false);
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION queen.fence_queue FROM PUBLIC;
CREATE TRIGGER fence_changed BEFORE UPDATE ON queen.queues FOR EACH ROW
WHEN (old.fenced = new.fenced)
EXECUTE FUNCTION queen.fence_queue();
CREATE TRIGGER fence_new BEFORE INSERT ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.fence_queue();

-- Trigger: rejects the writes of a fenced tenant to consumer_groups, and sets the column fenced.
CREATE OR REPLACE FUNCTION queen.fence_group() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owner uuid := (SELECT q.tenant FROM queen.queues q WHERE q.id = coalesce(NEW.queue_id, OLD.queue_id));
BEGIN
    IF TG_OP = 'DELETE' THEN
        PERFORM queen.check_tenant(owner, true);
        RETURN OLD;
    END IF;
    NEW.fenced := queen.check_tenant(owner, false);
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION queen.fence_group FROM PUBLIC;
CREATE TRIGGER fence BEFORE INSERT OR DELETE ON queen.consumer_groups FOR EACH ROW EXECUTE FUNCTION queen.fence_group();
CREATE TRIGGER fence_changed BEFORE UPDATE ON queen.consumer_groups FOR EACH ROW
WHEN (old.fenced = new.fenced)
EXECUTE FUNCTION queen.fence_group();

-- Trigger: rejects the writes of a fenced tenant to stream state. Every change of stream state also writes its shard. The state of a
-- deleted query is no longer the tenant's data.
CREATE OR REPLACE FUNCTION queen.fence_shard() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    shard queen.stream_shards := CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_states s WHERE NOT s.purged) THEN
        PERFORM queen.check_queue((SELECT p.queue_id FROM queen.log_partitions p WHERE p.id = shard.partition_id))
        WHERE NOT EXISTS (SELECT FROM queen.stream_removals r WHERE r.state_id = shard.state_id);
    END IF;
    RETURN shard;
END $$;
REVOKE ALL ON FUNCTION queen.fence_shard FROM PUBLIC;
CREATE TRIGGER fence BEFORE INSERT OR DELETE OR UPDATE ON queen.stream_shards FOR EACH ROW EXECUTE FUNCTION queen.fence_shard();

-- Trigger: stores the current transaction id in last_fence.
CREATE OR REPLACE FUNCTION queen.note_fence() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- One at a time, so that a snapshot that sees the last of these transactions sees all of them.
    PERFORM pg_advisory_xact_lock(hashtext('queen.last_fence'));
    PERFORM setval('queen.last_fence', pg_current_xact_id()::text::bigint);
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION queen.note_fence FROM PUBLIC;
CREATE TRIGGER note_fence BEFORE INSERT ON queen.tenant_states FOR EACH ROW
WHEN (new.peer IS NOT NULL)
EXECUTE FUNCTION queen.note_fence();

-- Trigger: rejects calls of the SQL interface during a move, and takes a lock by which a move finds open transactions. The advisory lock
-- never waits. It is taken before the state is read, because it shows which open transactions have written for the tenant (../barrier.rs).
CREATE OR REPLACE FUNCTION queen.admit_application() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owner uuid;
    state text;
    fence xid8;
BEGIN
    -- An import stages rows for a tenant other than that of its role. The triggers on its other tables fence it.
    IF current_setting('queen.unfenced_tenant', true) <> '' THEN
        IF has_table_privilege(session_user, 'queen.tenant_states', 'UPDATE') THEN
            RETURN NULL;
        END IF;
    END IF;
    SELECT t.id INTO owner
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.default_tenant()) AS id OFFSET 0) t,
         LATERAL (SELECT pg_advisory_xact_lock_shared(1380404558, hashtext(t.id::text) & 2147483647) OFFSET 0) l;
    SELECT s.state INTO state FROM queen.tenant_states s WHERE s.tenant = owner;
    IF state IS NOT NULL THEN
        PERFORM queen.refuse_tenant(owner, state);
    END IF;
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        fence := (SELECT last_value FROM queen.last_fence)::text::xid8;
        IF NOT pg_visible_in_snapshot(fence, pg_current_snapshot()) THEN
            BEGIN
                -- This raises for an id that the server has not assigned yet. Such an id comes from a dump of another server.
                PERFORM pg_xact_status(fence);
                -- The snapshot may be too old to show the tenant's state. In that case this insert fails with a serialization error.
                INSERT INTO queen.tenant_states (tenant, state, move_id) VALUES (owner, 'importing', owner) ON CONFLICT DO NOTHING;
                RAISE SQLSTATE 'RG000';
            EXCEPTION WHEN SQLSTATE 'RG000' OR invalid_parameter_value THEN
                NULL;
            END;
        END IF;
    END IF;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.admit_application FROM PUBLIC;
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_acks FOR EACH STATEMENT EXECUTE FUNCTION queen.admit_application();
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_messages FOR EACH STATEMENT EXECUTE FUNCTION queen.admit_application();
CREATE TRIGGER admit BEFORE INSERT ON queen.staged_timers FOR EACH STATEMENT EXECUTE FUNCTION queen.admit_application();
