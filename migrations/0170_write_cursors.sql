-- Its callers now call queen.move_cursors.
DROP FUNCTION queen.move_cursor;

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/admin/functions/jobs.sql
CREATE OR REPLACE FUNCTION queen.change_job(part bigint, reader int, target bigint, lease uuid, gives_up boolean, takes_batch boolean,
    OUT outcome text)
LANGUAGE plpgsql SET lock_timeout = '200ms' AS $$
DECLARE
    at constant timestamptz := clock_timestamp();
    taken_lease constant uuid := overlay(lease::text PLACING '8' FROM 15);
    due timestamptz := at;
    keeps_rest boolean;
    reader_name text;
    conflates boolean;
    queue int;
    receives_max int;
    first bigint;
    c record;
    d record;
BEGIN
    outcome := 'gone';
    SELECT name, conflation, queue_id INTO reader_name, conflates, queue FROM queen.consumer_groups
    WHERE id = reader AND (NOT fenced OR queen.check_queue(queue_id));
    -- An application that calls queen.ack can keep a leased cursor locked for long.
    PERFORM FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader AND worker_id IS NOT NULL
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE NOWAIT;
    SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
    IF NOT FOUND OR conflates IS NULL OR target <= c.committed THEN
        RETURN;
    END IF;

    IF c.handed_out IS NOT NULL THEN
        SELECT ctid, lease_id, lease_id IS NOT NULL AND due_at > at AS is_live INTO d FROM queen.deliveries
        WHERE partition_id = part AND group_id = reader AND log_offset = target LIMIT 1 FOR UPDATE NOWAIT;
        IF NOT FOUND OR d.is_live AND d.lease_id IS DISTINCT FROM lease THEN
            RETURN;
        ELSIF gives_up THEN
            DELETE FROM queen.deliveries WHERE ctid = d.ctid;
        ELSE
            SELECT CASE WHEN profile ->> 'deadLetterQueue' IS NOT NULL THEN (profile ->> 'receivesMax')::int END INTO receives_max
            FROM queen.queues WHERE id = queue AND reader_name = '__QUEUE_MODE__';
            UPDATE queen.deliveries SET lease_id = NULL, is_final = false, due_at = least(due_at, at),
                started_at = least(CASE WHEN lease_id IS NULL THEN started_at ELSE due_at END, at),
                expiries = CASE WHEN d.is_live THEN expiries ELSE queen.expiries_of(expiries, lease_id) END,
                receives = least(receives - (NOT d.is_live AND queen.is_auto_ack_lease(lease_id))::int, receives_max - 1)
            WHERE ctid = d.ctid RETURNING due_at INTO due;
        END IF;
        IF EXISTS (SELECT FROM queen.deliveries WHERE lease_id = d.lease_id) THEN
            INSERT INTO queen.leases (id, partition_ids, expires_at) VALUES (d.lease_id, '{}', at) ON CONFLICT DO NOTHING;
        END IF;
        PERFORM queen.note_due(part, reader, due);
    ELSIF c.lease_expires_at > at AND (c.worker_id IN (lease, taken_lease)) IS NOT TRUE THEN
        RETURN;
    ELSIF gives_up THEN
        first := greatest(c.committed + 1, (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1));
        IF NOT conflates AND target > first + cardinality(queen.hidden_offsets(part, reader, first, target - 1)) THEN
            outcome := 'behind';
            RETURN;
        END IF;
        keeps_rest := takes_batch AND c.worker_id IN (lease, taken_lease) AND c.batch_end - target > (
            SELECT count(*) FROM queen.group_replays
            WHERE partition_id = part AND log_offset BETWEEN target + 1 AND c.batch_end AND group_name <> reader_name);
        IF keeps_rest THEN
            UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end), worker_id = taken_lease,
                lease_expires_at = at + interval '1 minute', lease_acquired_at = at
            WHERE ctid = c.ctid RETURNING ctid INTO c.ctid;
        END IF;
        PERFORM queen.write_cursors(ARRAY[c.ctid], ARRAY[target], '{0}', ARRAY[keeps_rest IS NOT TRUE], '{0}');
    -- An expired lease that was partly acknowledged cannot exhaust maxDeliveries. It stays, and the next claim counts it.
    ELSIF c.worker_id IS NULL OR c.lease_expires_at > at OR c.attempt_start > c.committed AND NOT queen.is_auto_ack_lease(c.worker_id) THEN
        UPDATE queen.log_consumers SET released_end = greatest(released_end, batch_end),
            expired_ends = CASE WHEN worker_id IS NOT NULL AND lease_expires_at <= at THEN expired_ends || batch_end ELSE expired_ends END,
            batch_end = NULL, worker_id = NULL, lease_expires_at = NULL, lease_acquired_at = NULL, not_before = NULL
        WHERE ctid = c.ctid;
    END IF;
    outcome := 'done';
EXCEPTION WHEN lock_not_available THEN
    outcome := 'locked';
END $$;
GRANT EXECUTE ON FUNCTION queen.change_job(bigint, int, bigint, uuid, boolean, boolean) TO PUBLIC;

-- src/store/cursors/acks/functions/write_cursors.sql
CREATE OR REPLACE FUNCTION queen.write_cursors(addresses tid[], targets bigint[], retry_counts int[], releases boolean[], delays float8[],
    errors bytea[] DEFAULT NULL, unstarted boolean[] DEFAULT NULL)
RETURNS TABLE (nth int, delayed_until timestamptz) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY UPDATE queen.log_consumers c SET
        committed = m.target, total_consumed = c.total_consumed + (m.target - c.committed), batch_retry_count = m.retries,
        last_error = CASE WHEN errors[m.nth] IS NOT NULL THEN queen.unless_removed(c.partition_id, errors[m.nth])
                          WHEN m.target = c.committed THEN c.last_error END,
        -- A message that was not started keeps only the attempts that were its own.
        attempts = CASE WHEN c.attempt_end > m.target THEN CASE WHEN unstarted[m.nth] IS NOT TRUE THEN c.attempts
                        WHEN c.attempt_start > m.target THEN greatest(c.attempts - 1, 0) ELSE 0 END END,
        attempt_start = CASE WHEN c.attempt_end > m.target THEN greatest(c.attempt_start, CASE WHEN unstarted[m.nth] THEN m.target + 1 END) END,
        attempt_end = CASE WHEN c.attempt_end > m.target THEN c.attempt_end END,
        released_end = greatest(c.released_end, CASE WHEN m.is_released AND c.batch_end > m.target THEN c.batch_end END),
        batch_end = CASE WHEN NOT m.is_released THEN c.batch_end END,
        worker_id = CASE WHEN NOT m.is_released THEN c.worker_id END,
        lease_expires_at = CASE WHEN NOT m.is_released THEN c.lease_expires_at END,
        -- Without a lease, this is the time at which the delay began (store/clock/repair.rs).
        lease_acquired_at = CASE WHEN m.delay > 0 THEN clock_timestamp()
                                 WHEN NOT m.is_released OR m.delay IS NULL AND c.not_before IS NOT NULL THEN c.lease_acquired_at END,
        not_before = CASE WHEN m.delay IS NULL THEN c.not_before WHEN m.delay > 0 THEN clock_timestamp() + make_interval(secs => m.delay) END
    FROM (SELECT unnest(addresses), unnest(targets), unnest(retry_counts), unnest(releases), unnest(delays),
                 generate_series(1, cardinality(addresses))) AS m (address, target, retries, is_released, delay, nth)
    WHERE c.ctid = m.address
    RETURNING m.nth, c.not_before;
END $$;
GRANT EXECUTE ON FUNCTION queen.write_cursors TO PUBLIC;

-- src/store/staged/functions/ack.sql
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
            SELECT c.ctid AS address, c.partition_id, c.group_id, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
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
            completed := completed - cardinality(queen.hidden_offsets(held.partition_id, held.group_id, held.committed + 1, held.batch_end));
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

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.complete_cursors(owner uuid, leases uuid[], partitions bigint[], offsets bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    -- The cursors of a batch nearly always belong to one group, which saves searching each partition for the lease.
    likely_group constant int := queen.leased_group(partitions[1], leases[1]);
    held record;
BEGIN
    WITH wanted AS MATERIALIZED (
        SELECT m.*, coalesce((SELECT CASE WHEN c.worker_id = m.lease THEN c.group_id END FROM queen.log_consumers c
                              WHERE c.partition_id = m.partition AND c.group_id BETWEEN likely_group AND likely_group
                              ORDER BY c.group_id DESC LIMIT 1), queen.leased_group(m.partition, m.lease)) AS reader
        FROM (SELECT lease, partition, min(log_offset) AS low, max(log_offset) AS high
              FROM unnest(leases, partitions, offsets) AS m (lease, partition, log_offset) GROUP BY lease, partition) m),
    owned AS MATERIALIZED (
        SELECT g.id, g.conflation FROM queen.consumer_groups g
        WHERE g.id = ANY (ARRAY(SELECT DISTINCT reader FROM wanted)) AND (SELECT tenant FROM queen.queues WHERE id = g.queue_id) = owner)
    SELECT array_agg(c.place) AS places, array_agg(w.high) AS targets, array_agg(w.high >= c.batch_end) AS releases,
           array_agg(w.lease) AS lease_ids, array_agg(w.partition) AS partition_ids, bool_and(c.place IS NOT NULL) AS is_leased,
           min(c.lease_expires_at) AS expires_at, bool_or(w.low <= c.committed) AS is_repeat,
           -- A conflating lease delivered only its last message.
           min(CASE WHEN w.high > c.batch_end THEN w.high
                    WHEN w.low < c.batch_end AND w.reader IN (SELECT id FROM owned WHERE conflation) THEN w.low END) AS unknown_offset
    INTO held
    -- Cursors are locked in the global lock order. The index is read backwards for the same reason as in queen.ack_message.
    FROM (SELECT * FROM wanted ORDER BY partition, reader) w LEFT JOIN LATERAL (
        SELECT c.ctid AS place, c.committed, c.batch_end, c.lease_expires_at FROM queen.log_consumers c
        WHERE c.partition_id = w.partition AND c.group_id BETWEEN w.reader AND w.reader AND c.worker_id = w.lease
          AND w.reader IN (SELECT id FROM owned)
        ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c) c ON true;
    -- Expiry is checked after the locks, which may have taken a while.
    IF NOT held.is_leased OR held.expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    ELSIF held.is_repeat THEN
        RAISE EXCEPTION 'already committed: the cursor moved past this message before this ack' USING ERRCODE = 'QL002';
    ELSIF held.unknown_offset IS NOT NULL THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at offset %', held.unknown_offset USING ERRCODE = 'QL003';
    END IF;

    PERFORM queen.move_cursors(held.places, held.targets, held.releases);
    -- These rows let a later queen.ack(lease_id) complete the rest of a lease, so a lease without a rest needs none.
    INSERT INTO queen.settled_partitions
    SELECT e.lease, unnest(e.ended)
    FROM (SELECT lease, array_agg(partition) AS ended
          FROM unnest(held.lease_ids, held.partition_ids, held.releases) AS m (lease, partition, is_over) WHERE is_over GROUP BY lease) e
    WHERE cardinality(e.ended) < (SELECT cardinality(l.partition_ids) FROM queen.leases l WHERE l.id = e.lease)
    ON CONFLICT DO NOTHING;
END $$;
REVOKE ALL ON FUNCTION queen.complete_cursors FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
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
    SELECT c.ctid AS address, c.group_id, c.committed, c.batch_end, c.attempt_start, c.lease_expires_at, c.batch_retry_count INTO held
    FROM queen.log_consumers c
    WHERE c.partition_id = partition_key AND c.group_id BETWEEN group_key AND group_key AND c.worker_id = lease_id::uuid
      AND (SELECT q.tenant FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = c.group_id) = owner
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    SELECT g.name AS group_name, g.conflation, q.id AS queue_id, q.name AS queue_name, q.retry_limit, q.retry_delay,
           q.retry_backoff, q.retry_delay_max,
           q.dead_letter_queue OR q.dlq_after_max_retries AS dead_letters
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
        AND target > held.committed + 1 + cardinality(queen.hidden_offsets(partition_key, held.group_id, held.committed + 1, target - 1));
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

    IF status = 'completed' THEN
        is_over := target >= held.batch_end;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[target], ARRAY[is_over]);
    ELSIF status = 'retry' OR status = 'failed' AND held.batch_retry_count < policy.retry_limit THEN
        -- Earlier messages that are not acknowledged will be delivered again. The caller may have applied their effects and may count
        -- on queen.ack(lease_id) to complete them, so that call must fail and roll the transaction back.
        has_gap := skips_messages;
        IF has_gap THEN
            PERFORM set_config('queen.leases_with_gaps', concat(current_setting('queen.leases_with_gaps', true), lease_id::uuid), true);
        END IF;
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[held.committed], '{true}', comes_again => true,
            retries => held.batch_retry_count + CASE WHEN status = 'failed' THEN 1 ELSE 0 END,
            delay => CASE WHEN delay_ms IS NOT NULL THEN delay_ms / 1000.0 WHEN status = 'failed' AND policy.retry_delay > 0 THEN date_part(
                'epoch', queen.retry_wait(policy.retry_delay, policy.retry_backoff, policy.retry_delay_max, held.batch_retry_count)) END);
        IF reason <> '' OR skips_messages THEN
            PERFORM queen.keep_error(partition_key, held.group_id, target, lease_id::uuid, reason,
                                     (SELECT q.encryption_enabled FROM queen.queues q WHERE q.id = policy.queue_id));
        END IF;
    ELSE
        IF status = 'dlq' OR policy.dead_letters THEN
            PERFORM queen.check_disk();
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
        PERFORM queen.move_cursors(ARRAY[held.address], ARRAY[target], '{true}', comes_again => true);
    END IF;
    IF is_over AND NOT has_gap AND cardinality(partitions) > 1 THEN
        INSERT INTO queen.settled_partitions VALUES (ack_message.lease_id::uuid, partition_key) ON CONFLICT DO NOTHING;
    END IF;
    PERFORM queen.ring();
    RETURN is_over;
END $$;
REVOKE ALL ON FUNCTION queen.ack_message FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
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

-- END functions
