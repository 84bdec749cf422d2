-- The steps of queen.ack on ordered queues.

-- Implements the ack of one message: checks the lease, finds the offset, and completes, retries or dead-letters it. Only the queen.ack
-- functions call it, and they supply its privileges and planner settings. They name the message by `transaction_id` or by `at_offset`.
CREATE OR REPLACE FUNCTION queen.ack_message(lease_id text, transaction_id text, status text, reason text, partition_id text, delay_ms bigint,
    keep_lease boolean DEFAULT false, at_offset bigint DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    partitions bigint[] := queen.lease_partitions(lease_id);
    owner uuid := coalesce((SELECT r.tenant FROM queen.tenant_roles r WHERE r.role = session_user), queen.tenant_without_entry());
    partition_key bigint := partitions[1];
    group_key int;
    hash bytea;
    held record;
    policy record;
    nack record;
    target bigint;
    is_over boolean := true;
    skips_messages boolean;
    has_gap boolean := false;
BEGIN
    IF at_offset IS NULL AND (transaction_id IS NULL OR transaction_id = '' OR octet_length(transaction_id) > 1024) THEN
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
                                      queen.partition_in(partition_id::uuid), delay_ms, keep_lease, at_offset);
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
    -- Every ack leaves a row version that cannot be pruned before the transaction ends. Reading the index backwards finds the newest
    -- version first, where an equality lookup would visit all of them.
    SELECT c.ctid AS address, c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count,
        c.filtered IS NOT NULL AS has_filtered INTO held
    FROM queen.log_consumers c
    WHERE c.partition_id = partition_key AND c.group_id BETWEEN group_key AND group_key AND c.worker_id = lease_id::uuid
      AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = c.group_id) = owner
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    SELECT g.name AS group_name, g.conflation, q.id AS queue_id, q.encryption_enabled
    INTO policy FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = held.group_id;
    IF policy.queue_id IS NULL OR held.lease_expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    -- A conflating lease delivered only its last message.
    IF at_offset IS NULL THEN
        hash := queen.xxh3(convert_to(transaction_id, 'UTF8'));
        target := queen.first_offset_of(partition_key, hash, CASE WHEN policy.conflation THEN held.batch_end ELSE held.committed + 1 END, held.batch_end);
    ELSIF at_offset <= held.committed THEN
        RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
    ELSIF at_offset > held.batch_end OR policy.conflation AND at_offset < held.batch_end THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at offset %', at_offset USING ERRCODE = 'QL003';
    ELSE
        target := at_offset;
    END IF;
    skips_messages := target > held.committed + 1 AND NOT policy.conflation
        AND target > held.committed + 1 + cardinality(queen.hidden_offsets(partition_key, held.group_id, held.committed + 1, target - 1, held.has_filtered));
    -- If the id was already acknowledged in this batch and is not the next message, the call is a repeat. It must not skip ahead to
    -- a later message with the same id.
    IF target IS NULL OR skips_messages AND at_offset IS NULL THEN
        IF (queen.offsets_of(partition_key, hash, coalesce(held.attempt_start, held.committed), held.committed)).lowest IS NOT NULL THEN
            RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
        ELSIF target IS NULL THEN
            RAISE EXCEPTION 'unresolvable: transaction not in the ack window (hash purged or never pushed); if leased, the message redelivers'
                USING ERRCODE = 'QL003', HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop with details=true and call queen.ack_offset.';
        END IF;
    END IF;

    IF status <> 'completed' THEN
        nack := queen.decide_nack(policy.queue_id, status, held.batch_retry_count, delay_ms);
    END IF;
    IF status = 'completed' THEN
        is_over := target >= held.batch_end;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[target], ARRAY[is_over]);
    ELSIF nack.is_retried THEN
        -- Earlier messages that are not acknowledged will be delivered again. The caller may have applied their effects and may count
        -- on queen.ack(lease_id) to complete them, so that call must fail and roll the transaction back.
        has_gap := skips_messages;
        IF has_gap THEN
            PERFORM set_config('queen.leases_with_gaps', concat(current_setting('queen.leases_with_gaps', true), lease_id::uuid), true);
        END IF;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[held.committed], '{true}', comes_again => true,
            retries => held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END,
            delay => nack.wait);
        IF reason <> '' OR skips_messages THEN
            PERFORM queen.keep_error(partition_key, held.group_id, target, lease_id::uuid, reason, policy.encryption_enabled);
        END IF;
    ELSE
        IF nack.is_filed THEN
            PERFORM queen.file_nack(partition_key, policy.group_name, target, held.batch_retry_count, reason);
        END IF;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[target], '{true}', comes_again => true);
    END IF;
    IF is_over AND NOT has_gap AND cardinality(partitions) > 1 THEN
        INSERT INTO queen.settled_partitions VALUES (ack_message.lease_id::uuid, partition_key) ON CONFLICT DO NOTHING;
    END IF;
    PERFORM queen.ring();
    RETURN is_over;
END $$;
REVOKE ALL ON FUNCTION queen.ack_message FROM PUBLIC;

-- Calls queen.write_cursors for cursors that the transaction has locked, and records the acks in staged_acks, from which a broker learns
-- of them. The defaults complete the messages up to each target.
CREATE OR REPLACE FUNCTION queen.move_cursors(addresses tid[], targets bigint[], releases boolean[], comes_again boolean DEFAULT false,
    retries int DEFAULT 0, delay float8 DEFAULT 0)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- The statement's snapshot still shows each cursor as it was before the write.
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
    SELECT c.partition_id, c.group_id, c.worker_id, releases[w.nth], move_cursors.comes_again, w.delayed_until, targets[w.nth] - c.committed
    FROM queen.write_cursors(addresses, targets, array_fill(retries, ARRAY[cardinality(addresses)]), releases,
                             array_fill(delay, ARRAY[cardinality(addresses)])) w,
        LATERAL (SELECT partition_id, group_id, worker_id, committed FROM queen.log_consumers WHERE ctid = addresses[w.nth] OFFSET 0) c;
END $$;
REVOKE ALL ON FUNCTION queen.move_cursors FROM PUBLIC;

-- Returns the lowest and highest offset in a range whose transaction id has the given hash. Both bounds are included. It reads only that
-- part of each stored row.
CREATE OR REPLACE FUNCTION queen.offsets_of(partition_id bigint, hash bytea, low bigint, high bigint, OUT lowest bigint, OUT highest bigint)
LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF low > high THEN
        RETURN;
    END IF;
    SELECT min(t.start + n.nth), max(t.start + n.nth) INTO lowest, highest
    FROM (SELECT greatest(low, x.base_offset) AS start,
                 substring(x.hashes FROM (16 * greatest(low - x.base_offset, 0) + 1)::int
                                    FOR (16 * least(high - greatest(low, x.base_offset) + 1, length(x.hashes) / 16))::int) AS hashes
          FROM queen.log_txns x
          WHERE x.partition_id = offsets_of.partition_id AND x.base_offset <= high
            AND x.base_offset >= coalesce((SELECT f.base_offset FROM queen.log_txns f
                                           WHERE f.partition_id = offsets_of.partition_id AND f.base_offset <= low
                                           ORDER BY f.base_offset DESC LIMIT 1), low) OFFSET 0) t
    CROSS JOIN LATERAL generate_series(0, length(t.hashes) / 16 - 1) AS n (nth)
    WHERE position(hash IN t.hashes) > 0 AND substring(t.hashes FROM n.nth * 16 + 1 FOR 16) = hash;
END $$;
REVOKE ALL ON FUNCTION queen.offsets_of FROM PUBLIC;

-- Returns the lowest offset in a range whose transaction id has the given hash, searching in growing steps. Its cost follows the distance
-- from `low`, because a consumer usually acknowledges the next message.
CREATE OR REPLACE FUNCTION queen.first_offset_of(partition_id bigint, hash bytea, low bigint, high bigint) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
    step bigint := 4;
    lowest bigint;
BEGIN
    WHILE lowest IS NULL AND low <= high LOOP
        lowest := (queen.offsets_of(partition_id, hash, low, least(low + step - 1, high))).lowest;
        low := low + step;
        step := step * 4;
    END LOOP;
    RETURN lowest;
END $$;
REVOKE ALL ON FUNCTION queen.first_offset_of FROM PUBLIC;

-- Raises QL001, the error for an invalid or expired lease.
CREATE OR REPLACE FUNCTION queen.refuse_lease() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'invalid or expired lease' USING ERRCODE = 'QL001',
        DETAIL = 'The lease has ended or does not exist. Its messages may be delivered to another consumer, so this transaction must roll back.',
        HINT = CASE current_setting('transaction_isolation') WHEN 'read committed' THEN 'Roll back and pop again.'
                    ELSE 'Roll back and pop again. At this isolation level, the transaction must begin after the pop.' END;
END $$;
REVOKE ALL ON FUNCTION queen.refuse_lease FROM PUBLIC;

-- Raises a serialization failure again, with its likely cause and the remedy.
CREATE OR REPLACE FUNCTION queen.refuse_isolation(error text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'use READ COMMITTED or a longer lease (leaseSeconds) if this repeats, because in % a renewal of the lease '
        'during the transaction makes its ack fail: %', upper(current_setting('transaction_isolation')), error
        USING ERRCODE = 'serialization_failure', HINT = 'Regent''s workers renew a lease after a third of its time.';
END $$;
REVOKE ALL ON FUNCTION queen.refuse_isolation FROM PUBLIC;

-- Trigger: deletes the rows of settled_partitions that belong to deleted leases. It runs as its owner, because the caller's role
-- may lack privileges on the tables that it writes.
CREATE OR REPLACE FUNCTION queen.purge_settled_partitions() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.settled_partitions s WHERE s.lease_id = ANY (ARRAY(SELECT l.id FROM purged l));
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.purge_settled_partitions FROM PUBLIC;
CREATE TRIGGER leases_purged AFTER DELETE ON queen.leases REFERENCING OLD TABLE AS purged FOR EACH STATEMENT
EXECUTE FUNCTION queen.purge_settled_partitions();
