-- Keeps the id hashes that queen.ack still needs. Unlike a broker, it cannot read the ids from the segments.

-- Returns the lowest offset of a partition that is leased or waits for a retry, or NULL. A group whose messages have been due for a day
-- has no workers, and holds nothing back.
CREATE OR REPLACE FUNCTION queen.first_in_progress(partition bigint) RETURNS bigint LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN (
        SELECT min(coalesce(queen.finished_to(partition, c.group_id, c.committed, c.handed_out), c.committed)) + 1
        FROM queen.log_consumers c
        WHERE c.partition_id = partition AND CASE
            WHEN c.handed_out IS NULL THEN greatest(c.lease_expires_at, c.not_before) > now() - interval '1 day'
            ELSE (SELECT true FROM queen.deliveries d WHERE d.group_id = c.group_id AND d.partition_id = partition
                  AND d.due_at > now() - interval '1 day' ORDER BY d.due_at DESC LIMIT 1) END);
END $$;
GRANT EXECUTE ON FUNCTION queen.first_in_progress TO PUBLIC;
