-- The roles that may use the SQL interface, and their tenants. Applications may call the first four functions.

-- Returns the version of the functions that applications call.
CREATE OR REPLACE FUNCTION queen.interface_version() RETURNS int LANGUAGE sql IMMUTABLE PARALLEL SAFE RETURN 1;
REVOKE ALL ON FUNCTION queen.interface_version FROM PUBLIC;

-- Allows a role to push and to cancel timers, and assigns the role to a tenant. The role gets no privilege on a table.
CREATE OR REPLACE PROCEDURE queen.grant_push(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('GRANT USAGE ON SCHEMA queen TO %s', role);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.interface_version(), queen.push(text, text, text, text, jsonb), '
        'queen.push(text, text, json, text, jsonb), queen.push(text, text, jsonb, text, jsonb), '
        'queen.push_many(text, text[], text[], text[], jsonb), queen.cancel_timer(text, text) TO %s', role);
    INSERT INTO queen.tenant_roles AS r (role, tenant)
    SELECT a.rolname, coalesce(grant_push.tenant, queen.default_tenant()) FROM pg_roles a WHERE a.oid = grant_push.role
    ON CONFLICT ON CONSTRAINT tenant_roles_pkey DO UPDATE SET tenant = coalesce(grant_push.tenant, r.tenant);
END $$;
REVOKE ALL ON PROCEDURE queen.grant_push FROM PUBLIC;

-- Does the same as grant_push, and also allows the role to acknowledge.
CREATE OR REPLACE PROCEDURE queen.grant_ack(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    CALL queen.grant_push(role, tenant);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text), queen.ack(uuid), queen.ack(text, text, text, text, text), '
        'queen.ack(text, text, text, text, bigint, text), queen.ack(text, text, text, bigint, text), '
        'queen.ack(text, text, text, boolean, bigint, text, text), queen.ack_offset, queen.ack_offsets TO %s', role);
END $$;
REVOKE ALL ON PROCEDURE queen.grant_ack FROM PUBLIC;

-- Returns true, or raises if the session's role belongs to another tenant than a client does. `client` has that client's header
-- x-queen-tenant as "tenant", and its token's "claims" by their dotted paths. Either may be missing.
CREATE OR REPLACE FUNCTION queen.require_tenant(client jsonb) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    own text := queen.caller_tenant();
    named text;
BEGIN
    FOREACH named IN ARRAY ARRAY[client ->> 'tenant',
        client -> 'claims' ->> (SELECT s.value ->> 'name' FROM queen.system_state s WHERE s.key = 'tenant_claim')]
    LOOP
        IF lower(named COLLATE "C") <> own THEN
            RAISE EXCEPTION 'the client acts for tenant %, but role "%" belongs to tenant %', left(named, 80), session_user, own
                USING ERRCODE = 'insufficient_privilege', HINT = 'Connect with a role of the client''s tenant. queen.grant_push assigns one.';
        END IF;
    END LOOP;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.require_tenant TO PUBLIC;

-- Returns the tenant of the role that logged in to this session.
CREATE OR REPLACE FUNCTION queen.caller_tenant() RETURNS uuid
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
END $$;
REVOKE ALL ON FUNCTION queen.caller_tenant FROM PUBLIC;

-- Returns the default tenant for a role that is not in tenant_roles. It raises if any role has another tenant.
CREATE OR REPLACE FUNCTION queen.tenant_without_entry() RETURNS uuid
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_roles r WHERE r.tenant <> queen.default_tenant()) THEN
        RAISE EXCEPTION 'role "%" belongs to no tenant', session_user
            USING ERRCODE = 'insufficient_privilege',
                  HINT = 'Assign the role to a tenant with CALL queen.grant_push(role, tenant => ...).';
    END IF;
    RETURN queen.default_tenant();
END $$;
REVOKE ALL ON FUNCTION queen.tenant_without_entry FROM PUBLIC;
