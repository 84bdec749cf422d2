-- The parts of queen.ack for unordered queues.

-- Whether a lease id belongs to a pop of unordered queues.
CREATE OR REPLACE FUNCTION queen.is_unordered_lease(lease_id text) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN right(lease_id, 8) = '00000000' AND lease_id ~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[89a-f][0-9a-f]{2}-[0-9a-f]{4}-[0-9a-f]{12}$';
GRANT EXECUTE ON FUNCTION queen.is_unordered_lease TO PUBLIC;

-- Returns the hash of the transaction id at an offset.
CREATE OR REPLACE FUNCTION queen.hash_at(partition bigint, log_offset bigint) RETURNS SETOF bytea LANGUAGE sql STABLE AS $$
    SELECT substring(t.hashes FROM least(log_offset - t.base_offset, 100000000)::int * 16 + 1 FOR 16) FROM queen.log_txns t
    WHERE t.partition_id = partition AND t.base_offset <= log_offset ORDER BY t.base_offset DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.hash_at TO PUBLIC;

-- Whether a consumer group belongs to a tenant.
CREATE OR REPLACE FUNCTION queen.owns_group(owner uuid, reader int) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (SELECT FROM queen.consumer_groups g, LATERAL (SELECT tenant FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
                   WHERE g.id = reader AND q.tenant = owner)
$$;
REVOKE ALL ON FUNCTION queen.owns_group FROM PUBLIC;

-- Completes all messages that a lease still holds.
CREATE OR REPLACE FUNCTION queen.ack_deliveries(owner uuid, lease uuid) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    total bigint;
    is_valid boolean;
    nacked bigint[];
BEGIN
    -- After a nack, the caller may have skipped the rest of that partition, which must then not be completed.
    SELECT coalesce(array_agg(partition_id), '{}') INTO nacked FROM queen.staged_acks
    WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease AND comes_again AND NOT keeps_lease;
    WITH seen AS MATERIALIZED (SELECT group_id, count(*) AS messages FROM queen.deliveries WHERE lease_id = lease GROUP BY group_id),
    finished AS (
        DELETE FROM queen.deliveries WHERE lease_id = lease AND (SELECT bool_and(queen.owns_group(owner, group_id)) FROM seen)
        RETURNING partition_id, group_id, due_at),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, completed)
        SELECT partition_id, group_id, lease, true, false, count(*) FROM finished GROUP BY partition_id, group_id)
    SELECT count(*), min(due_at) > clock_timestamp() AND count(*) = (SELECT sum(messages) FROM seen) AND bool_and(partition_id <> ALL (nacked))
    INTO total, is_valid FROM finished;
    -- A row in queen.leases means that an operator has taken a message from the lease (queen.change_job).
    IF NOT is_valid OR EXISTS (SELECT FROM queen.leases WHERE id = lease) THEN
        PERFORM queen.refuse_lease();
    -- Without messages, the call is valid only if this transaction has acknowledged them one by one.
    ELSIF total = 0 AND NOT EXISTS (
        SELECT FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) AND worker_id = lease AND is_over) THEN
        PERFORM queen.refuse_lease();
    END IF;
    PERFORM queen.ring();
    RETURN total;
END $$;
REVOKE ALL ON FUNCTION queen.ack_deliveries FROM PUBLIC;

-- Acknowledges one message, which `hash` or `at_offset` names.
CREATE OR REPLACE FUNCTION queen.ack_delivery(owner uuid, lease uuid, hash bytea, status text, error text, partition bigint, delay_ms bigint,
    keep_lease boolean DEFAULT false, at_offset bigint DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    -- A pop by label has a group on each of its queues, so the group of an offset depends on the partition.
    reader constant int := (SELECT group_id FROM queen.deliveries WHERE lease_id = lease AND (due_at > clock_timestamp()) IS TRUE
                                AND (at_offset IS NULL OR partition_id + 0 = partition) LIMIT 1);
    named record;
    held record;
    policy record;
    nack record;
    due timestamptz;
    is_last boolean;
BEGIN
    IF NOT queen.owns_group(owner, reader) THEN
        PERFORM queen.refuse_lease();
    END IF;
    IF at_offset IS NULL THEN
        SELECT min(d.partition_id) AS partition_id, min(d.log_offset) AS log_offset, count(DISTINCT d.partition_id) AS partitions INTO named
        FROM queen.deliveries d, queen.hash_at(d.partition_id, d.log_offset) stored
        WHERE d.lease_id = lease AND stored = hash AND coalesce(d.partition_id = partition, true);
        IF named.partitions = 0 THEN
            RAISE EXCEPTION 'unresolvable: the lease has no unfinished message with this transaction id' USING ERRCODE = 'QL003',
                HINT = 'Transaction ids expire with the deduplication window of the queue. To acknowledge older messages, pop with details=true and call queen.ack_offset.';
        ELSIF named.partitions > 1 THEN
            RAISE EXCEPTION 'partition_id is required because the lease has this transaction id in % partitions', named.partitions
                USING ERRCODE = 'invalid_parameter_value';
        END IF;
        SELECT ctid, * INTO held FROM queen.deliveries
        WHERE lease_id = lease AND partition_id + 0 = named.partition_id AND log_offset + 0 = named.log_offset FOR UPDATE;
    ELSE
        -- IS TRUE keeps the planner from the index of leases, where it would read the whole batch.
        SELECT ctid, * INTO held FROM queen.deliveries
        WHERE partition_id = partition AND group_id = reader AND log_offset = at_offset AND (lease_id = lease) IS TRUE FOR UPDATE;
        IF NOT FOUND THEN
            RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at offset %', at_offset USING ERRCODE = 'QL003';
        END IF;
    END IF;
    SELECT g.name AS group_name, q.id, q.encryption_enabled INTO policy
    FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = held.group_id;
    is_last := NOT EXISTS (SELECT FROM queen.deliveries WHERE lease_id = lease AND ctid <> held.ctid);
    IF policy.id IS NULL OR held.due_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    END IF;

    IF status <> 'completed' THEN
        nack := queen.decide_nack(policy.id, status, held.failures, delay_ms);
        IF nack.is_retried THEN
            due := clock_timestamp() + make_interval(secs => coalesce(nack.wait, 0));
        ELSIF nack.is_filed THEN
            PERFORM queen.file_nack(held.partition_id, policy.group_name, held.log_offset, held.failures, error);
        END IF;
    END IF;
    IF due IS NULL THEN
        DELETE FROM queen.deliveries WHERE ctid = held.ctid;
    ELSE
        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, started_at = clock_timestamp(), due_at = due,
            failures = failures + (status = 'failed')::int WHERE ctid = held.ctid;
    END IF;
    INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed, keeps_lease)
    VALUES (held.partition_id, held.group_id, lease, is_last, status <> 'completed', due, (due IS NULL)::int, keep_lease);
    IF due IS NOT NULL AND error <> '' THEN
        PERFORM queen.keep_error(held.partition_id, held.group_id, held.log_offset, lease, error, policy.encryption_enabled);
    END IF;
    PERFORM queen.ring();
    RETURN is_last OR status <> 'completed' AND NOT keep_lease;
END $$;
REVOKE ALL ON FUNCTION queen.ack_delivery FROM PUBLIC;
