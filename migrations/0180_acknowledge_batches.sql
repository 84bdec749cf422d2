-- Adds queen.ack_offsets, which completes a batch of messages.

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.partition_in(id uuid) RETURNS bigint
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN queen.unscramble(id, (SELECT m.id_secret FROM queen.meta m));
END $$;
REVOKE ALL ON FUNCTION queen.partition_in FROM PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.unscramble(id uuid, secret bigint) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    half constant bigint := 2147483647;
    key bigint := ('x' || right(replace(id::text, '-', ''), 16))::bit(64)::bigint;
    upper_half bigint := (key >> 31) & half;
    lower_half bigint := key & half;
    mixed bigint;
    turned int;
BEGIN
    FOR round IN REVERSE 3..0 LOOP
        turned := round * 16 + 1;
        mixed := upper_half # ((secret << turned) | ((secret >> (64 - turned)) & ((1::bigint << turned) - 1))) # (round::bigint << 40);
        mixed := queen.u64(queen.u64_product(mixed # ((mixed >> 31) & 8589934591), x'9e3779b97f4a7c15'::bigint));
        mixed := queen.u64(queen.u64_product(mixed # ((mixed >> 29) & 34359738367), x'bf58476d1ce4e5b9'::bigint));
        mixed := lower_half # ((mixed >> 32) & half);
        lower_half := upper_half;
        upper_half := mixed;
    END LOOP;
    RETURN (upper_half << 31) | lower_half;
END $$;
REVOKE ALL ON FUNCTION queen.unscramble FROM PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.is_lease_id(lease_id text) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN lease_id ~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$';
GRANT EXECUTE ON FUNCTION queen.is_lease_id TO PUBLIC;

-- src/store/pop/functions/leases.sql
CREATE OR REPLACE FUNCTION queen.lease_partitions(lease_id text) RETURNS bigint[]
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    IF NOT queen.is_lease_id(lease_id) THEN
        RETURN '{}';
    ELSIF substr(lease_id, 16, 1) < '8' COLLATE "C" THEN
        RETURN ARRAY[queen.partition_in(lease_id::uuid)];
    END IF;
    RETURN coalesce((SELECT l.partition_ids FROM queen.leases l WHERE l.id = lease_id::uuid), '{}');
END $$;
REVOKE ALL ON FUNCTION queen.lease_partitions FROM PUBLIC;

-- src/store/staged/functions/ack.sql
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

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.ack_offsets(lease_ids text[], partition_ids text[], log_offsets bigint[])
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF (cardinality(lease_ids) = cardinality(log_offsets) AND cardinality(partition_ids) = cardinality(log_offsets)
        AND '' <> ALL (partition_ids) AND 0 <= ALL (log_offsets)) IS NOT TRUE THEN
        RAISE EXCEPTION 'the arrays must have the leaseId, the partitionId and the offset of each message, from a pop with details=true'
            USING ERRCODE = 'invalid_parameter_value';
    ELSIF current_setting('transaction_isolation') = 'read committed' THEN
        -- The block below costs a subtransaction.
        PERFORM queen.complete_offsets(lease_ids, partition_ids, log_offsets);
        RETURN;
    END IF;
    BEGIN
        PERFORM queen.complete_offsets(lease_ids, partition_ids, log_offsets);
    EXCEPTION WHEN serialization_failure THEN
        PERFORM queen.refuse_isolation(SQLERRM);
    END;
END $$;
REVOKE ALL ON FUNCTION queen.ack_offsets FROM PUBLIC;

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.complete_offsets(lease_ids text[], partition_ids text[], log_offsets bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    owner uuid := queen.caller_tenant();
    named record;
BEGIN
    FOR named IN
        WITH parts AS MATERIALIZED (
            SELECT queen.is_unordered_lease(lease) AS is_unordered, CASE WHEN queen.is_lease_id(lease) THEN lease::uuid END AS lease,
                   queen.unscramble(partition::uuid, (SELECT id_secret FROM queen.meta)) AS partition,
                   array_agg(DISTINCT log_offset) AS offsets
            FROM unnest(lease_ids, partition_ids, log_offsets) AS m (lease, partition, log_offset) GROUP BY m.lease, m.partition)
        SELECT is_unordered, array_agg(lease) AS leases, array_agg(partition) AS partitions, array_agg(log_offset) AS offsets
        FROM (SELECT is_unordered, lease, partition, unnest(offsets) AS log_offset FROM parts) m GROUP BY is_unordered ORDER BY is_unordered
    LOOP
        IF array_position(named.leases, NULL) IS NOT NULL THEN
            PERFORM queen.refuse_lease();
        ELSIF named.is_unordered THEN
            PERFORM queen.complete_deliveries(owner, named.leases, named.partitions, named.offsets);
        ELSE
            PERFORM queen.complete_cursors(owner, named.leases, named.partitions, named.offsets);
        END IF;
    END LOOP;
    PERFORM queen.ring();
END $$;
REVOKE ALL ON FUNCTION queen.complete_offsets FROM PUBLIC;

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
    SELECT array_agg(c.place) AS places, array_agg(w.high) AS targets, bool_and(c.place IS NOT NULL) AS is_leased,
           min(c.lease_expires_at) AS expires_at, bool_or(w.low <= c.committed) AS is_repeat,
           -- A conflating lease delivered only its last message.
           min(CASE WHEN w.high > c.batch_end THEN w.high
                    WHEN w.low < c.batch_end AND w.reader IN (SELECT id FROM owned WHERE conflation) THEN w.low END) AS unknown_offset
    INTO held
    -- Cursors are locked in the global lock order. The index is read backwards for the same reason as in queen.move_cursor.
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

    WITH moves AS MATERIALIZED (
        SELECT m.place, m.target, c.*, m.target >= c.batch_end AS is_over
        FROM unnest(held.places, held.targets) AS m (place, target),
            LATERAL (SELECT partition_id, group_id, worker_id, committed, batch_end, not_before FROM queen.log_consumers
                     WHERE ctid = m.place OFFSET 0) c),
    moved AS (
        UPDATE queen.log_consumers c SET
            committed = m.target, total_consumed = c.total_consumed + (m.target - c.committed), batch_retry_count = 0, last_error = NULL,
            attempts = CASE WHEN c.attempt_end > m.target THEN c.attempts END,
            attempt_start = CASE WHEN c.attempt_end > m.target THEN c.attempt_start END,
            attempt_end = CASE WHEN c.attempt_end > m.target THEN c.attempt_end END,
            batch_end = CASE WHEN NOT m.is_over THEN c.batch_end END,
            worker_id = CASE WHEN NOT m.is_over THEN c.worker_id END,
            lease_expires_at = CASE WHEN NOT m.is_over THEN c.lease_expires_at END,
            lease_acquired_at = CASE WHEN m.is_over THEN NULL WHEN c.not_before IS NULL THEN c.lease_acquired_at ELSE clock_timestamp() END,
            not_before = CASE WHEN NOT m.is_over THEN c.not_before END
        FROM moves m WHERE c.ctid = m.place),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, not_before, completed)
        SELECT partition_id, group_id, worker_id, is_over, false, CASE WHEN NOT is_over THEN not_before END, target - committed FROM moves)
    -- These rows let a later queen.ack(lease_id) complete the rest of a lease, so a lease without a rest needs none.
    INSERT INTO queen.settled_partitions
    SELECT e.worker_id, unnest(e.ended) FROM (SELECT worker_id, array_agg(partition_id) AS ended FROM moves WHERE is_over GROUP BY worker_id) e
    WHERE cardinality(e.ended) < (SELECT cardinality(l.partition_ids) FROM queen.leases l WHERE l.id = e.worker_id)
    ON CONFLICT DO NOTHING;
END $$;
REVOKE ALL ON FUNCTION queen.complete_cursors FROM PUBLIC;

-- src/store/staged/functions/ack_offsets.sql
CREATE OR REPLACE FUNCTION queen.complete_deliveries(owner uuid, leases uuid[], partitions bigint[], offsets bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    outcome record;
BEGIN
    WITH named AS MATERIALIZED (SELECT * FROM unnest(leases, partitions, offsets) AS m (lease, partition, log_offset)),
    -- A pop by label has a group on each of its queues.
    seen AS MATERIALIZED (
        SELECT l.lease, d.group_id, sum(d.messages) OVER (PARTITION BY l.lease) AS messages
        FROM (SELECT DISTINCT lease FROM named) l,
            LATERAL (SELECT group_id, count(*) AS messages FROM queen.deliveries WHERE lease_id = l.lease GROUP BY group_id
                     HAVING max(due_at) > clock_timestamp()) d
        WHERE (SELECT (SELECT tenant FROM queen.queues WHERE id = g.queue_id) FROM queen.consumer_groups g WHERE g.id = d.group_id) = owner),
    -- IS TRUE makes each of these lists a hash table. As a join, it could be scanned once for each row.
    finished AS (
        DELETE FROM queen.deliveries d
        WHERE d.lease_id = ANY (ARRAY(SELECT lease FROM seen)) AND ((d.lease_id, d.partition_id, d.log_offset) IN (TABLE named)) IS TRUE
        RETURNING d.lease_id, d.partition_id, d.group_id, d.due_at),
    staged AS (
        INSERT INTO queen.staged_acks (partition_id, group_id, worker_id, is_over, comes_again, completed)
        SELECT partition_id, group_id, lease_id, (lease_id, sum(count(*)) OVER (PARTITION BY lease_id)) IN (SELECT lease, messages FROM seen),
               false, count(*)
        FROM finished GROUP BY lease_id, partition_id, group_id)
    SELECT count(*) AS messages, min(due_at) AS expires_at,
           (SELECT count(DISTINCT lease) FROM seen) = (SELECT count(DISTINCT lease) FROM named) AS is_leased
    INTO outcome FROM finished;
    IF NOT outcome.is_leased OR outcome.expires_at <= clock_timestamp() THEN
        PERFORM queen.refuse_lease();
    ELSIF outcome.messages < cardinality(offsets) THEN
        RAISE EXCEPTION 'unresolvable: the lease has no unfinished message at % of these offsets', cardinality(offsets) - outcome.messages
            USING ERRCODE = 'QL003';
    END IF;
END $$;
REVOKE ALL ON FUNCTION queen.complete_deliveries FROM PUBLIC;

-- src/store/staged/functions/ack_steps.sql
CREATE OR REPLACE FUNCTION queen.refuse_isolation(error text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'use READ COMMITTED or a longer lease (leaseSeconds) if this repeats, because in % a renewal of the lease '
        'during the transaction makes its ack fail: %', upper(current_setting('transaction_isolation')), error
        USING ERRCODE = 'serialization_failure', HINT = 'Regent''s workers renew a lease after a third of its time.';
END $$;
REVOKE ALL ON FUNCTION queen.refuse_isolation FROM PUBLIC;

-- src/store/staged/functions/roles.sql
CREATE OR REPLACE PROCEDURE queen.grant_ack(role regrole, tenant uuid DEFAULT NULL)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    CALL queen.grant_push(role, tenant);
    EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text), queen.ack(uuid), queen.ack(text, text, text, text, text), '
        'queen.ack(text, text, text, text, bigint, text), queen.ack(text, text, text, bigint, text), '
        'queen.ack(text, text, text, boolean, bigint, text, text), queen.ack_offset, queen.ack_offsets TO %s', role);
END $$;
REVOKE ALL ON PROCEDURE queen.grant_ack FROM PUBLIC;

-- END functions

-- Every role that can acknowledge a message by its offset can also acknowledge a batch.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = 'queen.ack_offset'::regproc
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack_offsets TO %s', grantee);
    END LOOP;
END $$;
