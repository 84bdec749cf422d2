-- Counts the nacked deliveries of each message of an ordered queue, for deliveryAttempt.
--
-- A cursor's `attempts` describes only the first message of its latest lease. For the others, `nacked_ends` holds the last offset of each
-- lease that a nack has ended, in ascending order. A seek clears it.

-- Adds a lease, and drops those that the cursor has passed. A message can be retried for ever, so the list is cut.
CREATE OR REPLACE FUNCTION queen.add_nacked_end(ends bigint[], batch_end bigint, committed bigint) RETURNS bigint[]
LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN (SELECT array_agg(lease_end ORDER BY lease_end) FROM (
        SELECT lease_end FROM unnest(ends || batch_end) AS lease_end WHERE lease_end > committed ORDER BY lease_end DESC LIMIT 16) kept);
END $$;
GRANT EXECUTE ON FUNCTION queen.add_nacked_end TO PUBLIC;

-- Counts the nacked leases that held the message after `committed`. Returns NULL without a list. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.nacks_after(ends bigint[], committed bigint) RETURNS int LANGUAGE sql IMMUTABLE
RETURN cardinality(ends) - width_bucket(committed, ends);
GRANT EXECUTE ON FUNCTION queen.nacks_after TO PUBLIC;
