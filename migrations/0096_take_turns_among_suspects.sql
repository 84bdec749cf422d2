-- For a removed message, the groups that had it under a live lease at that time, and those leases. They have received it.
ALTER TABLE queen.group_replays ADD COLUMN leased_to int[], ADD COLUMN lease_ids uuid[];

-- The offsets from `low` to `high` that a group must not receive, in ascending order. A lease can span such offsets, so all code that
-- counts a lease's messages by position asks this function.
CREATE FUNCTION queen.hidden_offsets(partition_id bigint, group_id int, low bigint, high bigint) RETURNS bigint[]
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    IF low > high THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(
        SELECT r.log_offset FROM queen.group_replays r
        WHERE r.partition_id = hidden_offsets.partition_id AND r.log_offset BETWEEN low AND high
          AND r.group_name <> (SELECT g.name FROM queen.consumer_groups g WHERE g.id = hidden_offsets.group_id)
          AND (r.lease_ids IS NULL OR (SELECT c.worker_id = ANY (r.lease_ids) AND c.lease_expires_at > now() FROM queen.log_consumers c
                                       WHERE c.partition_id = r.partition_id AND c.group_id = hidden_offsets.group_id LIMIT 1) IS NOT TRUE)
        ORDER BY r.log_offset);
END $$;

-- A crash expires all leases of a consumer process. The last allowed delivery of a message therefore must not overlap with the delivery
-- of any other suspect of its group (src/broker/pop/claim.rs).
--
-- This table lists the leases on suspects, so that they can be found without a scan of the cursors. Only the cursor says whether a
-- lease is still live. Acks, seeks, extensions and expiries therefore never write this table, and a leftover row has no effect.
--   group_key   a hash of the tenant and the group's name, which is the same on all queues
--   by_label    whether the pop read from all queues with a label. Its lease then also conflicts with those on other queues.
CREATE TABLE queen.suspect_leases (
    group_key      bigint NOT NULL,
    partition_id   bigint NOT NULL,
    worker_id      uuid NOT NULL,
    group_id       int NOT NULL,
    is_last_chance boolean NOT NULL,
    by_label       boolean NOT NULL,
    PRIMARY KEY (group_key, is_last_chance, partition_id, worker_id)
) WITH (vacuum_truncate = off);

CREATE FUNCTION queen.group_key(group_id int) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT hashtextextended((SELECT q.tenant FROM queen.queues q WHERE q.id = g.queue_id)::text || g.name, 0)
            FROM queen.consumer_groups g WHERE g.id = group_id);
END $$;

-- `writer` is the row's xmin. A claim updates its cursors last, so a row of the current transaction always counts as live.
CREATE FUNCTION queen.is_suspect_leased(lease queen.suspect_leases, writer xid) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (writer = pg_current_xact_id_if_assigned()::xid OR (
        SELECT c.worker_id = lease.worker_id AND c.lease_expires_at > statement_timestamp() FROM queen.log_consumers c
        WHERE c.partition_id = lease.partition_id AND c.group_id BETWEEN lease.group_id AND lease.group_id
        ORDER BY c.group_id DESC LIMIT 1)) IS TRUE;
END $$;

-- A last chance waits for every other suspect's lease. Any other suspect waits only for a last chance.
CREATE FUNCTION queen.is_suspect_blocked(group_id int, is_last_chance boolean, by_label boolean) RETURNS boolean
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

-- Records the lease that the calling claim is about to take, or returns false if it must not take it. Never waits for a lock.
CREATE FUNCTION queen.admit_suspect(group_id int, partition_id bigint, lease_id uuid, is_last_chance boolean, by_label boolean)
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

-- PostgreSQL lets every role call a new function.
REVOKE ALL ON ROUTINE queen.hidden_offsets, queen.group_key, queen.is_suspect_leased, queen.is_suspect_blocked, queen.admit_suspect
    FROM PUBLIC;
