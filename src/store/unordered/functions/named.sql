-- Finds the messages that acks name in a large lease, without a lookup for each of its other messages.

-- Returns the addresses of a lease's live deliveries that decide some acks. `partitions` and `hashes` have one element per ack. For each
-- of these partitions, the result includes:
--
-- - the lowest copies of each hash, as many as there are acks for it, or every delivery if a hash is NULL
-- - the lowest other delivery, which shows that the lease continues
-- - the deliveries whose hash may have been purged, which the broker identifies by their segments
CREATE OR REPLACE FUNCTION queen.named_deliveries(lease uuid, partitions bigint[], hashes bytea[]) RETURNS tid[]
LANGUAGE plpgsql STABLE AS $$
DECLARE
    block record;
    part bigint;
    wanted bytea[];
    stored bytea;
    matches record;
    other tid;
    result tid[] := '{}';
BEGIN
    -- The offsets of redeliveries can be far apart, so the stored hashes are read in blocks.
    FOR block IN
        SELECT partition_id, min(log_offset) AS low, max(log_offset) AS high, array_agg(log_offset) AS offsets, array_agg(address) AS addresses
        FROM (SELECT partition_id, log_offset, due_at, ctid AS address FROM queen.deliveries WHERE lease_id = lease OFFSET 0) d
        WHERE partition_id = ANY (partitions) AND due_at > statement_timestamp()
        GROUP BY partition_id, log_offset / 256 ORDER BY partition_id, low
    LOOP
        IF block.partition_id IS DISTINCT FROM part THEN
            part := block.partition_id;
            wanted := ARRAY (SELECT u.hash FROM unnest(partitions, hashes) AS u (id, hash) WHERE u.id = part);
            other := NULL;
        END IF;
        CONTINUE WHEN wanted = '{}' AND other IS NOT NULL;
        SELECT string_agg(substring(t.hashes FROM 16 * least(greatest(block.low - t.base_offset, 0), 100000000)::int + 1
                                    FOR 16 * (block.high - greatest(block.low, t.base_offset) + 1)::int), '' ORDER BY t.base_offset)
        INTO stored FROM queen.log_txns t
        WHERE array_position(wanted, NULL) IS NULL AND t.partition_id = part AND t.base_offset <= block.high AND t.base_offset >= (
            SELECT base_offset FROM queen.log_txns WHERE partition_id = part AND base_offset <= block.low ORDER BY base_offset DESC LIMIT 1);
        IF length(stored) IS DISTINCT FROM 16 * (block.high - block.low + 1) THEN
            result := result || block.addresses;
            CONTINUE;
        END IF;
        CONTINUE WHEN other IS NOT NULL AND NOT EXISTS (SELECT FROM unnest(wanted) AS hash WHERE position(hash IN stored) > 0);
        SELECT array_agg(address) FILTER (WHERE is_named) AS addresses, array_agg(hash) FILTER (WHERE is_named) AS hashes,
               (array_agg(address ORDER BY log_offset) FILTER (WHERE NOT is_named))[1] AS first_other
        INTO matches FROM (
            SELECT *, hash = ANY (wanted) AS is_named FROM (
                SELECT *, substring(stored FROM 16 * (log_offset - block.low)::int + 1 FOR 16) AS hash
                FROM unnest(block.offsets, block.addresses) AS d (log_offset, address) OFFSET 0) d OFFSET 0) d;
        result := result || matches.addresses;
        IF other IS NULL AND matches.first_other IS NOT NULL THEN
            other := matches.first_other;
            result := result || other;
        END IF;
        wanted := ARRAY (SELECT unnest(wanted) EXCEPT ALL SELECT unnest(matches.hashes));
    END LOOP;
    RETURN result;
END $$;
GRANT EXECUTE ON FUNCTION queen.named_deliveries TO PUBLIC;
