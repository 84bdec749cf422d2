-- Clearer wording for two errors that applications can get from queen.push and queen.ack. The SQLSTATEs do not change.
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

CREATE OR REPLACE FUNCTION queen.refuse_encrypted(queue text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'queue "%" encrypts its messages, and queen.push would store them unencrypted', queue
        USING ERRCODE = 'feature_not_supported', HINT = 'Push to it over HTTP.';
END $$;
