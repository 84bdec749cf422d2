-- Leases on suspects, which are the messages of ordered queues that are close to maxDeliveries.

-- Returns a hash of a group's tenant and name, which is the same on all queues.
CREATE OR REPLACE FUNCTION queen.group_key(group_id int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT hashtextextended((SELECT q.tenant FROM queen.queues q WHERE q.id = g.queue_id)::text || g.name, 0)
            FROM queen.consumer_groups g WHERE g.id = group_id);
END $$;
GRANT EXECUTE ON FUNCTION queen.group_key TO PUBLIC;

-- Whether the lease in a row of suspect_leases is live. `writer` is the row's xmin. A claim updates its cursors last, so a row of the
-- current transaction always counts as live.
CREATE OR REPLACE FUNCTION queen.is_suspect_leased(lease queen.suspect_leases, writer xid) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (writer = pg_current_xact_id_if_assigned()::xid OR (
        SELECT c.worker_id = lease.worker_id AND c.lease_expires_at > statement_timestamp() FROM queen.log_consumers c
        WHERE c.partition_id = lease.partition_id AND c.group_id BETWEEN lease.group_id AND lease.group_id
        ORDER BY c.group_id DESC LIMIT 1)) IS TRUE;
END $$;
GRANT EXECUTE ON FUNCTION queen.is_suspect_leased TO PUBLIC;

-- Whether a suspect must wait for the lease on another one. A suspect's last delivery waits for every other suspect's lease. Its earlier
-- deliveries wait only for a last delivery.
CREATE OR REPLACE FUNCTION queen.is_suspect_blocked(group_id int, is_last_chance boolean, by_label boolean) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
DECLARE
    wanted bigint := queen.group_key(group_id);
BEGIN
    RETURN EXISTS (
        SELECT FROM queen.suspect_leases s
        WHERE s.group_key = wanted AND s.is_last_chance >= (NOT is_suspect_blocked.is_last_chance)
          AND (s.group_id = is_suspect_blocked.group_id OR s.by_label OR is_suspect_blocked.by_label)
          AND queen.is_suspect_leased(s, s.xmin));
END $$;
GRANT EXECUTE ON FUNCTION queen.is_suspect_blocked TO PUBLIC;

-- Records in suspect_leases the lease that the calling claim is about to take, or returns false if the claim must not take it. It never
-- waits for a lock.
CREATE OR REPLACE FUNCTION queen.admit_suspect(group_id int, partition_id bigint, lease_id uuid, is_last_chance boolean, by_label boolean)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    wanted bigint := queen.group_key(group_id);
BEGIN
    IF pg_try_advisory_xact_lock(wanted) IS NOT TRUE THEN
        RETURN false;
    END IF;
    -- These statements take their snapshots after the lock, so they see every earlier admission.
    DELETE FROM queen.suspect_leases WHERE ctid = ANY (ARRAY(
        SELECT s.ctid FROM queen.suspect_leases s WHERE s.group_key = wanted AND NOT queen.is_suspect_leased(s, s.xmin)
        FOR UPDATE SKIP LOCKED));
    INSERT INTO queen.suspect_leases
    SELECT wanted, partition_id, lease_id, group_id, is_last_chance, by_label
    WHERE NOT queen.is_suspect_blocked(group_id, is_last_chance, by_label) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END $$;
GRANT EXECUTE ON FUNCTION queen.admit_suspect TO PUBLIC;

-- Whether one more failure exhausts the retryLimit of a group's queue.
CREATE OR REPLACE FUNCTION queen.is_last_retry(group_id int, failures int) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT failures >= (SELECT q.retry_limit FROM queen.queues q WHERE q.id = g.queue_id)
            FROM queen.consumer_groups g WHERE g.id = group_id) IS TRUE;
END $$;
GRANT EXECUTE ON FUNCTION queen.is_last_retry TO PUBLIC;
