-- What applications stage in their own transactions, and queen.push and queen.push_many.
-- For users: docs/own-transaction.md. Why it looks like this: docs/adr/2026-12-22-own-transaction.md.

-- Limits are domains: PostgreSQL plans the checks of a table anew for every statement, those of a domain once in a session.
CREATE DOMAIN queen.queue_name AS text COLLATE "C"
    CONSTRAINT "a queue has 1 to 1024 bytes" CHECK (octet_length(VALUE) BETWEEN 1 AND 1024);
CREATE DOMAIN queen.partition_name AS text COLLATE "C"
    CONSTRAINT "a partition has at most 1024 bytes" CHECK (octet_length(VALUE) <= 1024);
CREATE DOMAIN queen.transaction_id AS text COLLATE "C"
    CONSTRAINT "a transaction id has at most 1024 bytes" CHECK (octet_length(VALUE) <= 1024);
CREATE DOMAIN queen.payload AS text
    CONSTRAINT "a payload has at most 64 MiB" CHECK (octet_length(VALUE) <= 67108864);

-- Messages that were pushed from SQL and are not in the log yet. A row that exists is pending; a broker moves it into the log and deletes
-- it in one commit. `id` is the order of the calls, of all sessions: so the sequence must not be cached. `writer` tells what is new.
CREATE TABLE queen.staged_messages (
    writer         xid8 NOT NULL DEFAULT pg_current_xact_id(),
    id             bigint GENERATED ALWAYS AS IDENTITY,
    staged_at      timestamptz NOT NULL DEFAULT clock_timestamp(),
    tenant         uuid NOT NULL,
    queue          queen.queue_name NOT NULL,
    partition      queen.partition_name NOT NULL,
    transaction_id queen.transaction_id,
    payload        queen.payload NOT NULL,
    PRIMARY KEY (id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000,
        autovacuum_vacuum_cost_delay = 0, toast.vacuum_truncate = off);
CREATE INDEX staged_messages_writers ON queen.staged_messages (writer);

-- What queen.ack did, for the broker: who waits for the partition may look. The cursor has moved already, in the same commit.
CREATE TABLE queen.staged_acks (
    writer       xid8 NOT NULL DEFAULT pg_current_xact_id(),
    id           bigint GENERATED ALWAYS AS IDENTITY (CACHE 32),
    partition_id bigint NOT NULL,
    group_id     int NOT NULL,
    worker_id    uuid NOT NULL,
    is_over      boolean NOT NULL,
    comes_again  boolean NOT NULL,
    not_before   timestamptz,
    completed    bigint NOT NULL,
    PRIMARY KEY (writer, id)
) WITH (vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 2000,
        autovacuum_vacuum_cost_delay = 0);

-- Messages that queen.ack gave up. SQL cannot unpack a segment, so the whole of it is kept until a broker has filed the dead letter.
CREATE TABLE queen.staged_letters (
    id             uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    tenant         uuid NOT NULL,
    queue_id       int NOT NULL,
    partition_id   bigint NOT NULL,
    log_offset     bigint NOT NULL,
    group_name     text COLLATE "C" NOT NULL,
    queue_name     text COLLATE "C" NOT NULL,
    partition_name text COLLATE "C" NOT NULL,
    reason         text NOT NULL,
    retry_count    int NOT NULL,
    base_offset    bigint NOT NULL,
    created_at     timestamptz NOT NULL,
    payload_bytes  int NOT NULL,
    frames         bytea NOT NULL
) WITH (vacuum_truncate = off, toast.vacuum_truncate = off);
ALTER TABLE queen.staged_letters ALTER COLUMN frames SET STORAGE EXTERNAL;

-- Whose queues a role pushes to and reads from. By the name that a session logged in with: it cannot change that.
CREATE TABLE queen.tenant_roles (
    role   name PRIMARY KEY,
    tenant uuid NOT NULL
);

-- The version of the functions that applications call: queen.push, queen.push_many, queen.ack, queen.grant_push, queen.grant_ack.
CREATE FUNCTION queen.interface_version() RETURNS int LANGUAGE sql IMMUTABLE PARALLEL SAFE RETURN 1;

-- The tenant of a role without an entry: the default one, as long as no role belongs to another.
CREATE FUNCTION queen.tenant_without_entry() RETURNS uuid
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF EXISTS (SELECT FROM queen.tenant_roles r WHERE r.tenant <> queen.default_tenant()) THEN
        RAISE EXCEPTION 'role "%" belongs to no tenant', session_user
            USING ERRCODE = 'insufficient_privilege', HINT = 'CALL queen.grant_push(role, tenant => …) says to which.';
    END IF;
    RETURN queen.default_tenant();
END $$;

-- Rings for a broker, at COMMIT, unless one is awake: that one holds this lock and looks by itself (src/broker/staged). NOTIFY
-- serialises commits. Call it after the rows are written.
CREATE FUNCTION queen.ring() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;

CREATE FUNCTION queen.refuse_encrypted(queue text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'queue "%" encrypts its messages, and queen.push would write them down in plain text', queue
        USING ERRCODE = 'feature_not_supported', HINT = 'Push to it over HTTP.';
END $$;

-- Options are for later versions: a parameter that is added makes calls of before ambiguous.
CREATE FUNCTION queen.refuse_options(options jsonb) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'this version knows no options, got %', options USING ERRCODE = 'invalid_parameter_value';
END $$;

CREATE FUNCTION queen.push(queue text, partition text, payload text, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF options <> '{}' THEN
        PERFORM queen.refuse_options(options);
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push.queue, coalesce(nullif(push.partition, ''), 'Default'), nullif(push.transaction_id, ''), push.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push.queue
    WHERE q.encryption_enabled IS NOT TRUE;
    IF NOT FOUND THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;

-- For clients that send their values with a type.
CREATE FUNCTION queen.push(queue text, partition text, payload json, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE sql RETURN queen.push(queue, partition, payload::text, transaction_id, options);
CREATE FUNCTION queen.push(queue text, partition text, payload jsonb, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE sql RETURN queen.push(queue, partition, payload::text, transaction_id, options);

CREATE FUNCTION queen.push_many(queue text, partitions text[], payloads text[], transaction_ids text[] DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    pushed bigint;
BEGIN
    IF options <> '{}' THEN
        PERFORM queen.refuse_options(options);
    END IF;
    IF cardinality(partitions) <> cardinality(payloads) OR cardinality(transaction_ids) <> cardinality(payloads) THEN
        RAISE EXCEPTION 'there must be as many partitions and transaction ids as payloads: % payloads, % partitions, % transaction ids',
            cardinality(payloads), cardinality(partitions), cardinality(transaction_ids) USING ERRCODE = 'array_subscript_error';
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push_many.queue, coalesce(nullif(m.partition, ''), 'Default'), nullif(m.transaction_id, ''), m.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push_many.queue
    CROSS JOIN unnest(partitions, payloads, transaction_ids) WITH ORDINALITY AS m (partition, payload, transaction_id, nth)
    WHERE q.encryption_enabled IS NOT TRUE
    ORDER BY m.nth;
    GET DIAGNOSTICS pushed = ROW_COUNT;
    IF pushed > 0 THEN
        PERFORM queen.ring();
    ELSIF cardinality(payloads) > 0 THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    RETURN pushed;
END $$;

-- PostgreSQL lets everybody call a new function.
REVOKE ALL ON ROUTINE queen.interface_version, queen.tenant_without_entry, queen.ring, queen.refuse_encrypted,
    queen.refuse_options, queen.push(text, text, text, text, jsonb), queen.push(text, text, json, text, jsonb),
    queen.push(text, text, jsonb, text, jsonb), queen.push_many FROM PUBLIC;
