-- queen.ack, and who may call what. For users: docs/own-transaction.md.

-- The partitions of a lease; none if no pop has ever rendered such a text.
CREATE FUNCTION queen.lease_partitions(lease_id text) RETURNS bigint[]
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    IF lease_id !~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$' THEN
        RETURN '{}';
    ELSIF substr(lease_id, 16, 1) < '8' COLLATE "C" THEN
        RETURN ARRAY[queen.partition_in(lease_id::uuid)];
    END IF;
    RETURN coalesce((SELECT l.partition_ids FROM queen.leases l WHERE l.id = lease_id::uuid), '{}');
END $$;

CREATE FUNCTION queen.refuse_lease() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'invalid or expired lease' USING ERRCODE = 'QL001',
        DETAIL = 'The messages are somebody else''s by now, or will be: what this transaction did for them must not count.',
        HINT = CASE current_setting('transaction_isolation') WHEN 'read committed' THEN 'Pop again.'
                    ELSE 'Pop again; at this isolation level, a transaction must begin after its pop.' END;
END $$;

-- Moves a cursor that this transaction has locked, and leaves word for the broker.
CREATE FUNCTION queen.move_cursor(partition_id bigint, group_id int, target bigint, retries int, is_over boolean, comes_again boolean, not_before timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    SELECT c.partition_id, c.group_id, c.worker_id, move_cursor.is_over, move_cursor.comes_again, move_cursor.not_before,
           target - c.committed
    FROM queen.log_consumers c WHERE c.partition_id = move_cursor.partition_id AND c.group_id = move_cursor.group_id;
    UPDATE queen.log_consumers c SET
        committed = target, total_consumed = c.total_consumed + (target - c.committed), batch_retry_count = retries,
        attempts = CASE WHEN c.attempt_end > target THEN c.attempts END,
        attempt_start = CASE WHEN c.attempt_end > target THEN c.attempt_start END,
        attempt_end = CASE WHEN c.attempt_end > target THEN c.attempt_end END,
        batch_end = CASE WHEN NOT move_cursor.is_over THEN c.batch_end END,
        worker_id = CASE WHEN NOT move_cursor.is_over THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT move_cursor.is_over THEN c.lease_expires_at END,
        lease_acquired_at = CASE WHEN NOT move_cursor.is_over THEN c.lease_acquired_at END,
        not_before = move_cursor.not_before
    WHERE c.partition_id = move_cursor.partition_id AND c.group_id = move_cursor.group_id;
END $$;

-- The whole batch of a lease. Answers how many messages that were still to be acknowledged.
CREATE FUNCTION queen.ack(lease_id text)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    held record;
    leased int := 0;
    completed bigint := 0;
BEGIN
    IF coalesce(cardinality(partitions), 0) = 0 THEN
        PERFORM queen.refuse_lease();
    END IF;
    -- Locked in the order of everybody else.
    FOR held IN
        SELECT c.partition_id, c.group_id, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
        JOIN queen.consumer_groups g ON g.id = c.group_id JOIN queen.queues q ON q.id = g.queue_id
        WHERE c.partition_id = ANY (partitions) AND c.worker_id = lease_id::uuid AND q.tenant = owner
        ORDER BY c.partition_id, c.group_id FOR NO KEY UPDATE OF c
    LOOP
        -- After the lock, which may have taken a while.
        EXIT WHEN held.lease_expires_at <= clock_timestamp();
        PERFORM queen.move_cursor(held.partition_id, held.group_id, held.batch_end, 0, true, false, NULL);
        leased := leased + 1;
        completed := completed + held.batch_end - held.committed;
    END LOOP;
    IF leased < cardinality(partitions) THEN
        PERFORM queen.refuse_lease();
    END IF;
    PERFORM queen.ring();
    RETURN completed;
END $$;

-- The lowest and the highest offset of a hash between two offsets, both included.
CREATE FUNCTION queen.offsets_of(partition_id bigint, hash bytea, low bigint, high bigint, OUT lowest bigint, OUT highest bigint)
LANGUAGE plpgsql STABLE AS $$
BEGIN
    SELECT min(t.base_offset + n.nth), max(t.base_offset + n.nth) INTO lowest, highest
    FROM (SELECT x.base_offset, x.hashes || ''::bytea AS hashes FROM queen.log_txns x
          WHERE x.partition_id = offsets_of.partition_id AND x.base_offset <= high
            AND x.base_offset >= coalesce((SELECT max(f.base_offset) FROM queen.log_txns f
                                           WHERE f.partition_id = offsets_of.partition_id AND f.base_offset <= low), low)
            AND position(hash IN x.hashes) > 0 OFFSET 0) t
    CROSS JOIN LATERAL generate_series(0, length(t.hashes) / 16 - 1) AS n (nth)
    WHERE substring(t.hashes FROM n.nth * 16 + 1 FOR 16) = hash AND t.base_offset + n.nth BETWEEN low AND high;
END $$;

-- One message of a lease. Answers whether the lease on its partition is over.
CREATE FUNCTION queen.ack(lease_id text, transaction_id text, status text DEFAULT 'completed', reason text DEFAULT NULL, partition_id text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    hash bytea;
    held record;
    place record;
    gives_up boolean;
BEGIN
    IF transaction_id IS NULL OR transaction_id = '' OR octet_length(transaction_id) > 1024 THEN
        RAISE EXCEPTION 'transaction_id must be that of a message; queen.ack(lease_id) acknowledges the whole batch'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF status IS NULL OR status NOT IN ('completed', 'failed', 'retry', 'dlq') THEN
        RAISE EXCEPTION 'status must be completed, failed, retry or dlq, got %', coalesce(quote_literal(status), 'null')
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF partition_id IS NOT NULL THEN
        partitions := ARRAY(SELECT p FROM unnest(partitions) p WHERE p = queen.partition_in(partition_id::uuid));
    ELSIF cardinality(partitions) > 1 THEN
        RAISE EXCEPTION 'the lease is on % partitions: partition_id must say which', cardinality(partitions)
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF coalesce(cardinality(partitions), 0) = 0 THEN
        PERFORM queen.refuse_lease();
    END IF;
    SELECT c.partition_id, c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count,
           c.not_before, g.name AS group_name, g.conflation, q.id AS queue_id, q.name AS queue_name, q.retry_limit, q.retry_delay,
           q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters
    INTO held
    FROM queen.log_consumers c
    JOIN queen.consumer_groups g ON g.id = c.group_id JOIN queen.queues q ON q.id = g.queue_id
    WHERE c.partition_id = partitions[1] AND c.worker_id = lease_id::uuid AND q.tenant = owner
    FOR NO KEY UPDATE OF c;
    IF held.partition_id IS NULL OR held.lease_expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    hash := queen.xxh3(convert_to(transaction_id, 'UTF8'));
    -- A lease that conflates delivered its last message only.
    place := queen.offsets_of(held.partition_id, hash, CASE WHEN held.conflation THEN held.batch_end ELSE held.committed + 1 END, held.batch_end);
    IF place.lowest IS NULL THEN
        place := queen.offsets_of(held.partition_id, hash, coalesce(held.attempt_start, held.committed), held.committed);
        IF place.lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        END IF;
        RAISE EXCEPTION 'unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers'
            USING ERRCODE = 'QL003', HINT = 'Of a message that is older than the deduplication window of its queue no id is kept: pop one at a time and call queen.ack(lease_id).';
    END IF;

    IF status = 'completed' THEN
        PERFORM queen.move_cursor(held.partition_id, held.group_id, place.highest,
            CASE WHEN place.highest < held.batch_end THEN held.batch_retry_count ELSE 0 END, place.highest >= held.batch_end, false,
            CASE WHEN place.highest < held.batch_end THEN held.not_before END);
        PERFORM queen.ring();
        RETURN place.highest >= held.batch_end;
    END IF;
    gives_up := status = 'dlq' OR status = 'failed' AND held.batch_retry_count >= held.retry_limit;
    IF NOT gives_up THEN
        PERFORM queen.move_cursor(held.partition_id, held.group_id, held.committed,
            held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END, true, true,
            CASE WHEN status = 'failed' AND held.retry_delay > 0
                 THEN clock_timestamp() + make_interval(secs => held.retry_delay / 1000.0) ELSE held.not_before END);
    ELSE
        IF status = 'dlq' OR held.dead_letters THEN
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, reason,
                retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, held.queue_id, p.id, place.lowest, held.group_name, held.queue_name, p.name,
                coalesce(nullif(ack.reason, ''), 'Retries exhausted'), held.batch_retry_count, s.base_offset, s.created_at, s.payload_bytes,
                s.frames
            FROM queen.log_partitions p CROSS JOIN LATERAL (
                SELECT * FROM queen.log_segments x WHERE x.partition_id = p.id AND x.base_offset <= place.lowest
                ORDER BY x.base_offset DESC LIMIT 1) s
            WHERE p.id = held.partition_id AND p.log_start <= place.lowest AND s.base_offset + s.message_count > place.lowest;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        PERFORM queen.move_cursor(held.partition_id, held.group_id, place.lowest, 0, true, true, NULL);
    END IF;
    PERFORM queen.ring();
    RETURN true;
END $$;

-- For clients that send a lease id as a uuid.
CREATE FUNCTION queen.ack(lease_id uuid) RETURNS bigint LANGUAGE sql RETURN queen.ack(lease_id::text);

-- Lets a role push, and says whose queues it means. It gets no right to a table.
CREATE PROCEDURE queen.grant_push(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('GRANT USAGE ON SCHEMA queen TO %s', role);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.interface_version(), queen.push(text, text, text, text, jsonb), '
        'queen.push(text, text, json, text, jsonb), queen.push(text, text, jsonb, text, jsonb), '
        'queen.push_many(text, text[], text[], text[], jsonb) TO %s', role);
    INSERT INTO queen.tenant_roles AS r (role, tenant)
    SELECT a.rolname, coalesce(grant_push.tenant, queen.default_tenant()) FROM pg_roles a WHERE a.oid = grant_push.role
    ON CONFLICT ON CONSTRAINT tenant_roles_pkey DO UPDATE SET tenant = coalesce(grant_push.tenant, r.tenant);
END $$;

-- Lets a role push and acknowledge.
CREATE PROCEDURE queen.grant_ack(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    CALL queen.grant_push(role, tenant);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text), queen.ack(uuid), queen.ack(text, text, text, text, text) TO %s', role);
END $$;

-- PostgreSQL lets everybody call a new function.
REVOKE ALL ON ROUTINE queen.lease_partitions, queen.refuse_lease, queen.move_cursor, queen.ack(text), queen.offsets_of,
    queen.ack(text, text, text, text, text), queen.ack(uuid), queen.grant_push, queen.grant_ack FROM PUBLIC;
