-- Acks from SQL, which applications may call. Grants and applications' own SQL objects refer to these signatures.

-- Completes all messages that a lease still holds, and returns their number. It raises QL001 if the lease is invalid.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    held record;
    addresses tid[] := '{}';
    targets bigint[];
    completed bigint := 0;
    ended bigint[];
BEGIN
    IF coalesce(cardinality(partitions), 0) = 0 THEN
        IF queen.is_unordered_lease(lease_id) THEN
            RETURN queen.ack_deliveries(owner, lease_id::uuid);
        END IF;
        PERFORM queen.refuse_lease();
    END IF;
    -- Cursors are locked in the global lock order.
    FOR held IN
        SELECT c.* FROM (SELECT p.id, queen.leased_group(p.id, lease_id::uuid) AS group_id FROM unnest(partitions) AS p (id)
                         GROUP BY p.id ORDER BY p.id) u
        CROSS JOIN LATERAL (
            SELECT c.ctid AS address, c.partition_id, c.group_id, c.committed, c.batch_end, c.lease_expires_at, c.filtered IS NOT NULL AS has_filtered
            FROM queen.log_consumers c
            WHERE c.partition_id = u.id AND c.group_id BETWEEN u.group_id AND u.group_id AND c.worker_id = lease_id::uuid
              AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = c.group_id) = owner
            ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c) c
    LOOP
        -- Expiry is checked after the lock, which may have taken a while.
        IF held.lease_expires_at <= clock_timestamp() THEN
            PERFORM queen.refuse_lease();
        END IF;
        addresses := addresses || held.address;
        targets := targets || held.batch_end;
        completed := completed + held.batch_end - held.committed;
        IF held.batch_end > held.committed + 1 THEN
            completed := completed
                - cardinality(queen.hidden_offsets(held.partition_id, held.group_id, held.committed + 1, held.batch_end, held.has_filtered));
        END IF;
    END LOOP;
    IF targets IS NOT NULL THEN
        PERFORM queen.move_cursors(addresses, targets, array_fill(true, ARRAY[cardinality(addresses)]));
    END IF;
    IF cardinality(addresses) < cardinality(partitions) THEN
        -- If this transaction ended the lease on no partition, it repeats one that has already committed.
        ended := ARRAY(SELECT a.partition_id FROM queen.staged_acks a
                       WHERE a.writer = (SELECT pg_current_xact_id()) AND a.worker_id = lease_id::uuid AND a.is_over);
        IF cardinality(ended) = 0 OR strpos(current_setting('queen.leases_with_gaps', true), lease_id::uuid::text) > 0 OR EXISTS (
            SELECT unnest(partitions) EXCEPT SELECT unnest(ended)
            EXCEPT SELECT s.partition_id FROM queen.settled_partitions s WHERE s.lease_id = ack.lease_id::uuid)
        THEN
            PERFORM queen.refuse_lease();
        END IF;
    END IF;
    PERFORM queen.ring();
    RETURN completed;
END $$;
REVOKE ALL ON FUNCTION queen.ack(text) FROM PUBLIC;

-- Completes all messages of a lease whose id has the type uuid.
CREATE OR REPLACE FUNCTION queen.ack(lease_id uuid) RETURNS bigint LANGUAGE sql RETURN queen.ack(lease_id::text);
REVOKE ALL ON FUNCTION queen.ack(uuid) FROM PUBLIC;

-- Acknowledges one message, and returns whether that ended the lease on its partition.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text, transaction_id text, status text DEFAULT 'completed', reason text DEFAULT NULL, partition_id text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, reason, partition_id, NULL);
END $$;
REVOKE ALL ON FUNCTION queen.ack(text, text, text, text, text) FROM PUBLIC;

-- Acknowledges one message with a reason, and with a delay before its redelivery. A default for delay_ms would make existing calls
-- ambiguous. A parameter without a default cannot follow one with a default, so there is one function with a reason and one without.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text, transaction_id text, status text, reason text, delay_ms bigint, partition_id text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, reason, partition_id, delay_ms);
END $$;
REVOKE ALL ON FUNCTION queen.ack(text, text, text, text, bigint, text) FROM PUBLIC;

-- Acknowledges one message without a reason, and with a delay before its redelivery.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text, transaction_id text, status text, delay_ms bigint, partition_id text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, NULL, partition_id, delay_ms);
END $$;
REVOKE ALL ON FUNCTION queen.ack(text, text, text, bigint, text) FROM PUBLIC;

-- Acknowledges one message. With keep_lease, a nack on an unordered queue leaves the other messages leased. delay_ms must stay the fifth
-- parameter, or a call of the function with a reason and a delay would be ambiguous for drivers that send no types.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text, transaction_id text, status text, keep_lease boolean, delay_ms bigint DEFAULT NULL,
    reason text DEFAULT NULL, partition_id text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN queen.ack_message(lease_id, transaction_id, status, reason, partition_id, delay_ms, keep_lease IS TRUE);
END $$;
REVOKE ALL ON FUNCTION queen.ack(text, text, text, boolean, bigint, text, text) FROM PUBLIC;

-- Acknowledges the message at an offset. Unlike a transaction id, whose hash expires, an offset names a message of any age.
CREATE OR REPLACE FUNCTION queen.ack_offset(lease_id text, partition_id text, log_offset bigint, status text DEFAULT 'completed',
    reason text DEFAULT NULL, delay_ms bigint DEFAULT NULL, keep_lease boolean DEFAULT false)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF (partition_id <> '' AND log_offset >= 0) IS NOT TRUE THEN
        RAISE EXCEPTION 'partition_id and log_offset must be the partitionId and the offset that a pop with details=true returned'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF current_setting('transaction_isolation') = 'read committed' THEN
        -- The block below costs a subtransaction.
        RETURN queen.ack_message(lease_id, NULL, status, reason, partition_id, delay_ms, keep_lease IS TRUE, log_offset);
    END IF;
    BEGIN
        RETURN queen.ack_message(lease_id, NULL, status, reason, partition_id, delay_ms, keep_lease IS TRUE, log_offset);
    EXCEPTION WHEN serialization_failure THEN
        PERFORM queen.refuse_isolation(SQLERRM);
    END;
END $$;
REVOKE ALL ON FUNCTION queen.ack_offset FROM PUBLIC;
