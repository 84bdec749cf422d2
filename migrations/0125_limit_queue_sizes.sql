-- The estimated size of each queue that has maxStoredBytes: measured_bytes + accepted_bytes - accepted_before.
CREATE TABLE queen.queue_usage (
    queue_id        int PRIMARY KEY,
    -- The bytes that all brokers and SQL functions have accepted, and their value when the last measurement began.
    accepted_bytes  bigint NOT NULL DEFAULT 0,
    accepted_before bigint NOT NULL DEFAULT 0,
    measured_bytes  bigint NOT NULL DEFAULT 0,
    measured_at     timestamptz NOT NULL DEFAULT '-infinity',
    -- When the unmeasured bytes begin to count. They are uncompressed, so a measurement gets a few seconds to replace them.
    counts_from     timestamptz NOT NULL DEFAULT now() + interval '4 seconds',
    timers          bigint NOT NULL DEFAULT 0,
    -- appended + evicted of queen.stats when the last measurement began, or NULL before the first one.
    changes         bigint
) WITH (vacuum_truncate = off, fillfactor = 50);

-- Applications append here instead of updating queue_usage, where their transactions would wait for each other.
CREATE UNLOGGED TABLE queen.queue_intake (
    queue_id int NOT NULL,
    bytes    bigint NOT NULL
) WITH (vacuum_truncate = off);
ALTER TABLE queen.queue_intake REPLICA IDENTITY FULL;

CREATE FUNCTION queen.admit_push(owner uuid, queue text, payloads text[]) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    limited record;
BEGIN
    -- A dump can carry the row to an external server, where no broker would remove it.
    IF current_setting('regent.embedded', true) = 'on' THEN
        IF EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'disk_full') THEN
            RAISE EXCEPTION 'the database''s disk is almost full'
                USING ERRCODE = 'disk_full', HINT = 'Delete messages or free disk space.';
        END IF;
    END IF;
    SELECT q.id, q.max_stored_bytes INTO limited FROM queen.queues q WHERE q.tenant = owner AND q.name = queue;
    IF limited.max_stored_bytes > 0 THEN
        IF (SELECT u.measured_bytes + CASE WHEN u.counts_from < clock_timestamp() THEN u.accepted_bytes - u.accepted_before ELSE 0 END
            FROM queen.queue_usage u WHERE u.queue_id = limited.id) >= limited.max_stored_bytes
        THEN
            RAISE EXCEPTION 'queue "%" has reached its maxStoredBytes of %', queue, limited.max_stored_bytes
                USING ERRCODE = 'configuration_limit_exceeded', HINT = 'Delete messages or raise the limit.';
        END IF;
        INSERT INTO queen.queue_intake (queue_id, bytes) SELECT limited.id, coalesce(sum(octet_length(p) + 20), 0) FROM unnest(payloads) p;
    END IF;
    RETURN true;
END $$;
REVOKE ALL ON FUNCTION queen.admit_push FROM PUBLIC;

CREATE OR REPLACE FUNCTION queen.push(queue text, partition text, payload text, transaction_id text DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF options <> '{}' THEN
        PERFORM queen.admit_push(queen.caller_tenant(), queue, ARRAY[payload]);
        PERFORM queen.push_with_options(queue, ARRAY[partition], ARRAY[payload], ARRAY[transaction_id], options);
        RETURN;
    END IF;
    INSERT INTO queen.staged_messages (tenant, queue, partition, transaction_id, payload)
    SELECT t.id, push.queue, coalesce(nullif(push.partition, ''), 'Default'), nullif(push.transaction_id, ''), push.payload::json
    FROM (SELECT coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user),
                          queen.tenant_without_entry()) AS id OFFSET 0) t
    LEFT JOIN queen.queues q ON q.tenant = t.id AND q.name = push.queue
    WHERE q.encryption_enabled IS NOT TRUE
      AND CASE WHEN q.max_stored_bytes > 0 OR EXISTS (SELECT FROM queen.system_state s WHERE s.key = 'disk_full')
          THEN queen.admit_push(t.id, push.queue, ARRAY[push.payload]) ELSE true END;
    IF NOT FOUND THEN
        PERFORM queen.refuse_encrypted(queue);
    END IF;
    IF (CASE WHEN pg_try_advisory_lock_shared(125779851964020) THEN pg_advisory_unlock_shared(125779851964020) END) THEN
        PERFORM pg_notify('regent', 'staged');
    END IF;
END $$;

CREATE OR REPLACE FUNCTION queen.push_many(queue text, partitions text[], payloads text[], transaction_ids text[] DEFAULT NULL, options jsonb DEFAULT NULL)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    pushed bigint;
BEGIN
    IF cardinality(partitions) <> cardinality(payloads) OR cardinality(transaction_ids) <> cardinality(payloads) THEN
        RAISE EXCEPTION 'there must be as many partitions and transaction ids as payloads: % payloads, % partitions, % transaction ids',
            cardinality(payloads), cardinality(partitions), cardinality(transaction_ids) USING ERRCODE = 'array_subscript_error';
    END IF;
    IF cardinality(payloads) > 0 THEN
        PERFORM queen.admit_push(queen.caller_tenant(), queue, payloads);
    END IF;
    IF options <> '{}' THEN
        RETURN queen.push_with_options(queue, partitions, payloads, transaction_ids, options);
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
