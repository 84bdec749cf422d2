-- An id that a batch has twice means its first message that is not acknowledged. It meant the last, which skipped those between.

-- One message of a lease. Answers whether the lease on its partition is over.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text, transaction_id text, status text DEFAULT 'completed', reason text DEFAULT NULL, partition_id text DEFAULT NULL)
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
    -- An id that was done in this batch and is not the next one is a call that is repeated: it must not jump to its namesake.
    IF place.lowest > held.committed + 1 AND held.attempt_start <= held.committed AND NOT held.conflation THEN
        IF (queen.offsets_of(held.partition_id, hash, held.attempt_start, held.committed)).lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        END IF;
    END IF;

    IF status = 'completed' THEN
        PERFORM queen.move_cursor(held.partition_id, held.group_id, place.lowest,
            CASE WHEN place.lowest < held.batch_end THEN held.batch_retry_count ELSE 0 END, place.lowest >= held.batch_end, false,
            CASE WHEN place.lowest < held.batch_end THEN held.not_before END);
        PERFORM queen.ring();
        RETURN place.lowest >= held.batch_end;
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
