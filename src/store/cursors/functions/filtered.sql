-- The messages that a group's filter has left out of a lease. PostgreSQL cannot read headers, so the broker records their offsets in the
-- cursor's column `filtered`: the lease id (16 bytes), the filter's key (8), an offset (8), and a bit for each offset from that one on.

-- Identifies a filter, so that a statement can check that the broker has used the current one.
CREATE OR REPLACE FUNCTION queen.filter_key(filter text) RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN hashtextextended(filter COLLATE "C", 0);
GRANT EXECUTE ON FUNCTION queen.filter_key TO PUBLIC;

-- Returns the offsets from `low` to `high` whose bits are set, in ascending order.
CREATE OR REPLACE FUNCTION queen.marked_offsets(filtered bytea, low bigint, high bigint) RETURNS bigint[]
LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    base constant bigint := ('x' || encode(substr(filtered, 25, 8), 'hex'))::bit(64)::bigint;
BEGIN
    RETURN ARRAY(SELECT o FROM generate_series(greatest(low, base), least(high, base + 8 * (length(filtered) - 32) - 1)) o
                 WHERE get_bit(filtered, 256 + o - base) = 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.marked_offsets TO PUBLIC;

-- Returns the offsets from `low` to `high` that a cursor's lease has left out, or NULL if there is no such record. After the lease, the
-- record holds until the filter changes. It never applies to another lease, which a broker without filters may have granted.
CREATE OR REPLACE FUNCTION queen.filtered_offsets(partition bigint, reader int, low bigint, high bigint) RETURNS bigint[]
LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
    stored record;
BEGIN
    SELECT filtered, worker_id INTO stored FROM queen.log_consumers
    WHERE partition_id = partition AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
    IF stored.filtered IS NULL THEN
        RETURN NULL;
    END IF;
    -- The seventh byte is left out, because queen.change_job changes the UUID version of a lease that it takes.
    RETURN CASE WHEN coalesce(overlay(substr(stored.filtered, 1, 16) PLACING '0' FROM 7) = overlay(uuid_send(stored.worker_id) PLACING '0' FROM 7),
        substr(stored.filtered, 17, 8) = (SELECT int8send(queen.filter_key(filter)) FROM queen.consumer_groups WHERE id = reader))
        THEN queen.marked_offsets(stored.filtered, low, high) END;
END $$;
GRANT EXECUTE ON FUNCTION queen.filtered_offsets TO PUBLIC;
