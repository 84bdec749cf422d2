-- Finds the partitions and the cursor of a lease on an ordered queue.

-- Decodes the internal partition id from a public partition id or a lease id.
CREATE OR REPLACE FUNCTION queen.partition_in(id uuid) RETURNS bigint
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN queen.unscramble(id, (SELECT m.id_secret FROM queen.meta m));
END $$;
REVOKE ALL ON FUNCTION queen.partition_in FROM PUBLIC;

-- Does the same without a query, like `IdSpace::unscramble` in src/ids.rs.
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

-- Whether a text has the form of a lease id.
CREATE OR REPLACE FUNCTION queen.is_lease_id(lease_id text) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN lease_id ~ '^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$';
GRANT EXECUTE ON FUNCTION queen.is_lease_id TO PUBLIC;

-- Returns the partition ids of a lease, or an empty array if the lease id is malformed or not in the table leases.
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

-- Returns the id of the group whose cursor in a partition holds a lease, or NULL. Each step reads the index backwards, which finds the
-- newest version of one cursor first, and then skips its other versions.
CREATE OR REPLACE FUNCTION queen.leased_group(partition_id bigint, lease_id uuid) RETURNS int
LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
    highest int := 2147483647;
    candidate record;
BEGIN
    LOOP
        SELECT c.group_id, c.worker_id INTO candidate FROM queen.log_consumers c
        WHERE c.partition_id = leased_group.partition_id AND c.group_id <= highest ORDER BY c.group_id DESC LIMIT 1;
        IF NOT FOUND OR candidate.worker_id = lease_id THEN
            RETURN candidate.group_id;
        END IF;
        highest := candidate.group_id - 1;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.leased_group TO PUBLIC;

-- Whether an autoAck pop took the lease, like `LeaseId::is_auto_ack` in src/ids.rs. Such a lease has delivered nothing, so its expiry
-- does not count. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.is_auto_ack_lease(lease_id uuid) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN (get_byte(uuid_send(lease_id), 8) >= 192) IS TRUE;
GRANT EXECUTE ON FUNCTION queen.is_auto_ack_lease TO PUBLIC;

-- Whether the table leases lists the partitions of an ordered lease, like `LeaseId::is_listed` in src/ids.rs. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.is_listed_lease(lease_id uuid) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN get_byte(uuid_send(lease_id), 6) & 8 <> 0 AND NOT queen.is_auto_ack_lease(lease_id);
GRANT EXECUTE ON FUNCTION queen.is_listed_lease TO PUBLIC;

-- Whether the broker chose the size of the lease's batch, like `LeaseId::is_paced` in src/ids.rs. Claims rarely call it, and inlining
-- would add to the startup cost of each one.
CREATE OR REPLACE FUNCTION queen.is_paced_lease(lease_id uuid) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN get_byte(uuid_send(lease_id), 6) & 4 <> 0;
END $$;
GRANT EXECUTE ON FUNCTION queen.is_paced_lease TO PUBLIC;

-- Returns the time in a lease id, which comes from the broker's clock. Unlike the stored times, no renewal changes it.
CREATE OR REPLACE FUNCTION queen.lease_began(lease_id uuid) RETURNS timestamptz LANGUAGE sql IMMUTABLE
RETURN to_timestamp(('x' || encode(substr(uuid_send(lease_id), 1, 6), 'hex'))::bit(48)::bigint / 1000::float8);
GRANT EXECUTE ON FUNCTION queen.lease_began TO PUBLIC;
