-- Completes a batch of messages in a fixed number of statements. The result must equal that of queen.ack_offset for each message, in
-- the order of their offsets, which tests/it/workers/batch_acks.rs checks.

-- Completes the messages at the given offsets, which may belong to any leases, partitions and queues. Applications may call it.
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

-- Implements queen.ack_offsets: decodes the ids, and passes the messages on by the kind of their lease.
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

-- Moves each cursor to the highest of its offsets.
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

-- Deletes the deliveries at the given offsets, which must be distinct.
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
