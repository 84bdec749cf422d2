-- The queue options maxConcurrency and maxMessagesPerSecond.

-- Counts a pop's leases and messages against its group's limits. Returns what the group has left, or NULL where it has no limit. Nothing is
-- recorded if a result is negative. Acks never touch group_allowances, because leases are checked against their own rows.
CREATE OR REPLACE FUNCTION queen.spend_allowance(reader int, concurrency_max int, rate_max int, partitions bigint[], leases uuid[], messages bigint,
    OUT slots_left bigint, OUT tokens_left float8) LANGUAGE plpgsql AS $$
DECLARE
    stored record;
    at timestamptz;
BEGIN
    IF messages > 0 THEN
        PERFORM pg_advisory_xact_lock(1380404566, reader);
    END IF;
    SELECT ctid, * INTO stored FROM queen.group_allowances WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
    at := clock_timestamp();
    IF rate_max > 0 THEN
        -- abs() lets the bucket refill after the clock was set back.
        tokens_left := least(rate_max, stored.tokens + rate_max * abs(date_part('epoch', at - stored.refilled_at))) - messages;
    END IF;
    SELECT nullif(concurrency_max, 0) - coalesce(sum(held), 0), coalesce(array_agg(partition), '{}'), coalesce(array_agg(lease), '{}')
    INTO slots_left, partitions, leases
    FROM (SELECT *, CASE WHEN queen.is_unordered_lease(lease::text)
              THEN (SELECT count(*) FROM queen.deliveries WHERE lease_id = lease AND partition_id + 0 = partition AND coalesce(due_at, at) > at)
              ELSE (SELECT (worker_id = lease AND lease_expires_at > at)::int FROM queen.log_consumers
                    WHERE partition_id = partition AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) END AS held
          FROM (SELECT DISTINCT * FROM unnest(stored.partition_ids || partitions, stored.lease_ids || leases) AS u (partition, lease)) u
          WHERE concurrency_max > 0 OFFSET 0) l
    WHERE held > 0;
    IF messages = 0 OR slots_left < 0 OR tokens_left < 0 THEN
        RETURN;
    ELSIF stored.ctid IS NULL THEN
        INSERT INTO queen.group_allowances VALUES (reader, coalesce(tokens_left, 0), at, partitions, leases);
    ELSE
        UPDATE queen.group_allowances SET tokens = coalesce(tokens_left, 0), refilled_at = at, partition_ids = partitions, lease_ids = leases
        WHERE ctid = stored.ctid;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.spend_allowance TO PUBLIC;

-- Trigger: deletes the allowance of a deleted group.
CREATE OR REPLACE FUNCTION queen.delete_allowance() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.group_allowances WHERE group_id = OLD.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_allowance FROM PUBLIC;
