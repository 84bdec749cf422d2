-- queen.ack on unordered queues. It locks only the rows of its own messages, so an open transaction holds up no other job.

CREATE FUNCTION queen.owns_group(owner uuid, reader int) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (SELECT FROM queen.consumer_groups g, LATERAL (SELECT tenant FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
                   WHERE g.id = reader AND q.tenant = owner)
$$;

CREATE FUNCTION queen.ack_deliveries(owner uuid, lease uuid) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    total bigint;
    is_valid boolean;
    has_nack boolean;
BEGIN
    SELECT bool_or(comes_again) INTO has_nack FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease;
    WITH seen AS MATERIALIZED (SELECT group_id, count(*) AS messages FROM queen.deliveries WHERE lease_id = lease GROUP BY group_id),
    finished AS (
        DELETE FROM queen.deliveries WHERE lease_id = lease AND (SELECT bool_and(queen.owns_group(owner, group_id)) FROM seen)
        RETURNING partition_id, group_id, due_at),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, completed)
        SELECT partition_id, group_id, lease, true, false, count(*) FROM finished GROUP BY partition_id, group_id)
    SELECT count(*), min(due_at) > clock_timestamp() AND count(*) = (SELECT sum(messages) FROM seen) INTO total, is_valid FROM finished;
    -- After a nack, the caller may have skipped the rest of its batch. Without messages, the call is valid only if this
    -- transaction has acknowledged them one by one.
    IF NOT is_valid OR total > 0 AND has_nack OR total = 0 AND has_nack IS NULL THEN
        PERFORM queen.refuse_lease();
    ELSIF total = 0 AND NOT EXISTS (
        SELECT FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease AND is_over) THEN
        PERFORM queen.refuse_lease();
    END IF;
    PERFORM queen.ring();
    RETURN total;
END $$;

CREATE FUNCTION queen.ack_delivery(owner uuid, lease uuid, hash bytea, status text, error text, partition bigint, delay_ms bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    named record;
    held record;
    policy record;
    due timestamptz;
    is_last boolean;
BEGIN
    IF NOT queen.owns_group(owner, (SELECT group_id FROM queen.deliveries
                                    WHERE lease_id = lease AND due_at > clock_timestamp() LIMIT 1)) THEN
        PERFORM queen.refuse_lease();
    END IF;
    SELECT min(d.partition_id) AS partition_id, min(d.log_offset) AS log_offset, count(DISTINCT d.partition_id) AS partitions INTO named
    FROM queen.deliveries d, queen.hash_at(d.partition_id, d.log_offset) stored
    WHERE d.lease_id = lease AND stored = hash AND d.partition_id = coalesce(partition, d.partition_id);
    IF named.partitions = 0 THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message with this transaction id' USING ERRCODE = 'QL003',
            HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop them one at a time and call queen.ack(lease_id).';
    ELSIF named.partitions > 1 THEN
        RAISE EXCEPTION 'partition_id is required because the lease has this transaction id in % partitions', named.partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    SELECT ctid, * INTO held FROM queen.deliveries
    WHERE lease_id = lease AND partition_id + 0 = named.partition_id AND log_offset + 0 = named.log_offset FOR UPDATE;
    SELECT g.name AS group_name, q.* INTO policy
    FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = held.group_id;
    is_last := NOT EXISTS (SELECT FROM queen.deliveries WHERE lease_id = lease AND ctid <> held.ctid);
    IF policy.id IS NULL OR held.due_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    IF status = 'retry' OR status = 'failed' AND held.failures < policy.retry_limit THEN
        due := clock_timestamp() + CASE WHEN delay_ms IS NOT NULL THEN make_interval(secs => delay_ms / 1000.0)
            WHEN status = 'failed' AND policy.retry_delay > 0
            THEN queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.failures) ELSE '0' END;
        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = clock_timestamp(), due_at = due,
            failures = failures + (status = 'failed')::int WHERE ctid = held.ctid;
    ELSE
        IF status = 'dlq' OR status = 'failed' AND (policy.dead_letter_queue OR policy.dlq_after_max_retries) THEN
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name,
                reason, retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, policy.id, p.id, held.log_offset, policy.group_name, policy.name, p.name,
                   coalesce(nullif(error, ''), 'Retries exhausted'), held.failures, s.base_offset, s.created_at, s.payload_bytes, s.frames
            FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN held.partition_id AND held.partition_id ORDER BY id DESC LIMIT 1) p,
                 LATERAL (SELECT * FROM queen.log_segments WHERE partition_id = p.id AND base_offset <= held.log_offset
                          ORDER BY base_offset DESC LIMIT 1) s
            WHERE p.log_start <= held.log_offset AND s.base_offset + s.message_count > held.log_offset;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        DELETE FROM queen.deliveries WHERE ctid = held.ctid;
    END IF;
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    VALUES (held.partition_id, held.group_id, lease, is_last, status <> 'completed', due, (due IS NULL)::int);
    PERFORM queen.ring();
    RETURN is_last OR status <> 'completed';
END $$;

-- The application's transaction must not lock the cursor, so the broker that reads the staged ack updates it.
CREATE FUNCTION queen.note_staged_due() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM queen.note_due(OLD.partition_id, OLD.group_id, OLD.not_before);
    RETURN NULL;
END $$;
CREATE TRIGGER note_due AFTER DELETE ON queen.staged_acks FOR EACH ROW
    WHEN (OLD.not_before IS NOT NULL AND queen.is_unordered_lease(OLD.worker_id::text)) EXECUTE FUNCTION queen.note_staged_due();

REVOKE ALL ON FUNCTION queen.owns_group, queen.ack_deliveries, queen.ack_delivery, queen.note_staged_due FROM PUBLIC;

-- The two entry points gain one branch each.
CREATE OR REPLACE FUNCTION queen.ack(lease_id text)
RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    held record;
    leased int := 0;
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
            SELECT c.partition_id, c.group_id, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
            WHERE c.partition_id = u.id AND c.group_id BETWEEN u.group_id AND u.group_id AND c.worker_id = lease_id::uuid
              AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = c.group_id) = owner
            ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c) c
    LOOP
        -- Expiry is checked after the lock, which may have taken a while.
        IF held.lease_expires_at <= clock_timestamp() THEN
            PERFORM queen.refuse_lease();
        END IF;
        leased := leased + 1;
        completed := completed + held.batch_end - held.committed;
        IF held.batch_end > held.committed + 1 THEN
            completed := completed - cardinality(queen.hidden_offsets(held.partition_id, held.group_id, held.committed + 1, held.batch_end));
        END IF;
        -- This comes last, because queen.hidden_offsets reads the lease.
        PERFORM queen.move_cursor(held.partition_id, held.group_id, held.batch_end, 0, true, false, NULL);
    END LOOP;
    IF leased < cardinality(partitions) THEN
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

CREATE OR REPLACE FUNCTION queen.ack_message(lease_id text, transaction_id text, status text, reason text, partition_id text, delay_ms bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    partition_key bigint := partitions[1];
    group_key int;
    hash bytea;
    held record;
    policy record;
    target bigint;
    is_over boolean := true;
    skips_messages boolean;
    has_gap boolean := false;
BEGIN
    IF transaction_id IS NULL OR transaction_id = '' OR octet_length(transaction_id) > 1024 THEN
        RAISE EXCEPTION 'transaction_id must be 1 to 1024 bytes long; to acknowledge the whole batch, call queen.ack(lease_id)'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF status IS NULL OR status NOT IN ('completed', 'failed', 'retry', 'dlq') THEN
        RAISE EXCEPTION 'status must be completed, failed, retry or dlq, got %', coalesce(quote_literal(status), 'null')
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF delay_ms NOT BETWEEN 0 AND 2592000000 THEN
        RAISE EXCEPTION 'delay_ms must be from 0 to 2592000000 (30 days), got %', delay_ms USING ERRCODE = 'invalid_parameter_value';
    ELSIF partition_key IS NULL THEN
        IF queen.is_unordered_lease(lease_id) THEN
            RETURN queen.ack_delivery(owner, lease_id::uuid, queen.xxh3(convert_to(transaction_id, 'UTF8')), status, reason,
                                      queen.partition_in(partition_id::uuid), delay_ms);
        END IF;
        PERFORM queen.refuse_lease();
    END IF;
    IF partition_id IS NOT NULL THEN
        partition_key := queen.partition_in(partition_id::uuid);
        IF (partition_key = ANY (partitions)) IS NOT TRUE THEN
            PERFORM queen.refuse_lease();
        END IF;
    ELSIF cardinality(partitions) > 1 THEN
        RAISE EXCEPTION 'partition_id is required because the lease covers % partitions', cardinality(partitions)
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    group_key := queen.leased_group(partition_key, lease_id::uuid);
    -- The index is read backwards for the same reason as in queen.move_cursor.
    SELECT c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count, c.not_before INTO held
    FROM queen.log_consumers c
    WHERE c.partition_id = partition_key AND c.group_id BETWEEN group_key AND group_key AND c.worker_id = lease_id::uuid
      AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = c.group_id) = owner
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    SELECT g.name AS group_name, g.conflation, q.id AS queue_id, q.name AS queue_name, q.retry_limit, q.retry_delay,
           q.retry_backoff, q.retry_delay_max,
           q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters
    INTO policy FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id WHERE g.id = held.group_id;
    IF policy.queue_id IS NULL OR held.lease_expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    hash := queen.xxh3(convert_to(transaction_id, 'UTF8'));
    -- A conflating lease delivered only its last message.
    target := queen.first_offset_of(partition_key, hash, CASE WHEN policy.conflation THEN held.batch_end ELSE held.committed + 1 END, held.batch_end);
    skips_messages := target > held.committed + 1 AND NOT policy.conflation
        AND target > held.committed + 1 + cardinality(queen.hidden_offsets(partition_key, held.group_id, held.committed + 1, target - 1));
    -- If the id was already acknowledged in this batch and is not the next message, the call is a repeat. It must not skip ahead to
    -- a later message with the same id.
    IF target IS NULL OR skips_messages THEN
        IF (queen.offsets_of(partition_key, hash, coalesce(held.attempt_start, held.committed), held.committed)).lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        ELSIF target IS NULL THEN
            RAISE EXCEPTION 'unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers'
                USING ERRCODE = 'QL003', HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop them one at a time and call queen.ack(lease_id).';
        END IF;
    END IF;

    IF status = 'completed' THEN
        is_over := target >= held.batch_end;
        PERFORM queen.move_cursor(partition_key, held.group_id, target, 0, is_over, false, CASE WHEN NOT is_over THEN held.not_before END);
    ELSIF status = 'retry' OR status = 'failed' AND held.batch_retry_count < policy.retry_limit THEN
        -- Earlier messages that are not acknowledged will be delivered again. The caller may have applied their effects and may count
        -- on queen.ack(lease_id) to complete them, so that call must fail and roll the transaction back.
        has_gap := skips_messages;
        IF has_gap THEN
            PERFORM set_config('queen.leases_with_gaps', concat(current_setting('queen.leases_with_gaps', true), lease_id::uuid), true);
        END IF;
        PERFORM queen.move_cursor(partition_key, held.group_id, held.committed,
            held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END, true, true,
            CASE WHEN delay_ms = 0 THEN NULL
                 WHEN delay_ms > 0 THEN clock_timestamp() + make_interval(secs => delay_ms / 1000.0)
                 WHEN status = 'failed' AND policy.retry_delay > 0 THEN clock_timestamp()
                     + queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.batch_retry_count)
                 ELSE held.not_before END);
    ELSE
        IF status = 'dlq' OR policy.dead_letters THEN
            INSERT INTO queen.staged_letters (tenant, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, reason,
                retry_count, base_offset, created_at, payload_bytes, frames)
            SELECT owner, policy.queue_id, p.id, target, policy.group_name, policy.queue_name, p.name,
                coalesce(nullif(ack_message.reason, ''), 'Retries exhausted'), held.batch_retry_count, s.base_offset, s.created_at, s.payload_bytes,
                s.frames
            FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN partition_key AND partition_key ORDER BY id DESC LIMIT 1) p
            CROSS JOIN LATERAL (
                SELECT * FROM queen.log_segments x WHERE x.partition_id = p.id AND x.base_offset <= target
                ORDER BY x.base_offset DESC LIMIT 1) s
            WHERE p.log_start <= target AND s.base_offset + s.message_count > target;
            IF NOT FOUND THEN
                RAISE EXCEPTION 'dlq rejected: the message was deleted by retention' USING ERRCODE = 'QL004';
            END IF;
        END IF;
        PERFORM queen.move_cursor(partition_key, held.group_id, target, 0, true, true, NULL);
    END IF;
    IF is_over AND NOT has_gap AND cardinality(partitions) > 1 THEN
        INSERT INTO queen.settled_partitions VALUES (ack_message.lease_id::uuid, partition_key) ON CONFLICT DO NOTHING;
    END IF;
    PERFORM queen.ring();
    RETURN is_over;
END $$;
