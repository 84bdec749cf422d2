-- The queue options maxConcurrency and maxMessagesPerSecond.
--
-- Acks never touch group_allowances, so its row lists leases that may have ended, and `held` is only an upper bound of their slots. The
-- leases are checked when that bound leaves too few slots, or when the list has grown to `recount_at` entries. New leases go to the short
-- lists `recent_*` first, so that a pop neither reads nor rewrites the long ones.

-- Returns the leases that are live, and the number of slots that they hold. An unordered lease is listed once, with any of its partitions.
CREATE OR REPLACE FUNCTION queen.live_leases(reader int, at timestamptz, INOUT partitions bigint[], INOUT leases uuid[], OUT slots bigint)
LANGUAGE plpgsql STABLE AS $$
BEGIN
    SELECT coalesce(array_agg(partition), '{}'), coalesce(array_agg(lease), '{}'), coalesce(sum(held), 0) INTO partitions, leases, slots
    FROM (SELECT partition, lease, CASE WHEN ordered_partition IS NULL
              THEN (SELECT count(*) FROM queen.deliveries WHERE lease_id = lease AND group_id + 0 = reader AND coalesce(due_at, at) > at)
              ELSE (SELECT (worker_id = lease AND lease_expires_at > at)::int FROM queen.log_consumers
                    WHERE partition_id = partition AND group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1) END AS held
          FROM (SELECT lease, CASE WHEN NOT queen.is_unordered_lease(lease::text) THEN partition END AS ordered_partition,
                       min(partition) AS partition
                FROM unnest(partitions, leases) AS u (partition, lease) GROUP BY 1, 2) u OFFSET 0) l
    WHERE held > 0;
END $$;
GRANT EXECUTE ON FUNCTION queen.live_leases TO PUBLIC;

-- Counts a pop's leases and messages against its group's limits. Returns what the group has left, or NULL where it has no limit. Nothing is
-- recorded if a result is negative. `slots_left` is exact if it is below `wanted`, and otherwise a lower bound.
CREATE OR REPLACE FUNCTION queen.update_allowance(reader int, concurrency_max int, rate_max int, partitions bigint[], leases uuid[],
    messages bigint, wanted bigint, OUT slots_left bigint, OUT tokens_left float8) LANGUAGE plpgsql AS $$
DECLARE
    recent_max constant int := 16;
    -- A call that only reads does not wait for the lock, and needs it only to store a recount.
    has_lock constant boolean := messages > 0 OR concurrency_max > 0 AND pg_try_advisory_xact_lock(1380404566, reader);
    stored record;
    at timestamptz;
    new_slots bigint := 0;
    old_slots bigint := 0;
    -- The long lists, or NULL while they are unchanged.
    old_partitions bigint[];
    old_leases uuid[];
    next_recount int;
BEGIN
    IF messages > 0 THEN
        PERFORM pg_advisory_xact_lock(1380404566, reader);
    END IF;
    SELECT ctid, tokens, refilled_at, held, recent_held, recent_partition_ids, recent_lease_ids, recount_at INTO stored
    FROM queen.group_allowances WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
    at := clock_timestamp();
    IF rate_max > 0 THEN
        -- abs() lets the bucket refill after the clock was set back.
        tokens_left := least(rate_max, stored.tokens + rate_max * abs(date_part('epoch', at - stored.refilled_at))) - messages;
    END IF;

    IF concurrency_max > 0 THEN
        new_slots := coalesce(stored.recent_held, 0)
            + CASE WHEN queen.is_unordered_lease(leases[1]::text) THEN messages ELSE cardinality(leases) END;
        -- A row from release 0.4 has no bound.
        old_slots := coalesce(stored.held, concurrency_max + 1);
        partitions := stored.recent_partition_ids || partitions;
        leases := stored.recent_lease_ids || leases;
        IF concurrency_max - old_slots - new_slots < wanted OR cardinality(leases) > recent_max THEN
            SELECT * INTO partitions, leases, new_slots FROM queen.live_leases(reader, at, partitions, leases);
        END IF;
        IF old_slots > 0 AND concurrency_max - old_slots - new_slots < wanted OR cardinality(leases) > recent_max THEN
            SELECT partition_ids, lease_ids INTO old_partitions, old_leases FROM queen.group_allowances
            WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1;
            old_partitions := old_partitions || partitions;
            old_leases := old_leases || leases;
            old_slots := old_slots + new_slots;
            SELECT '{}', '{}', 0 INTO partitions, leases, new_slots;
            IF concurrency_max - old_slots < wanted OR cardinality(old_leases) >= stored.recount_at THEN
                SELECT * INTO old_partitions, old_leases, old_slots FROM queen.live_leases(reader, at, old_partitions, old_leases);
                next_recount := 2 * cardinality(old_leases);
            END IF;
        END IF;
        slots_left := concurrency_max - old_slots - new_slots;
    ELSE
        SELECT '{}', '{}', '{}', '{}' INTO partitions, leases, old_partitions, old_leases;
    END IF;

    -- A read stores its recount only if that spares the following spend a long one.
    IF slots_left < 0 OR tokens_left < 0
        OR messages = 0 AND (has_lock AND next_recount > recent_max AND old_slots < stored.held + stored.recent_held) IS NOT TRUE THEN
        RETURN;
    ELSIF stored.ctid IS NULL THEN
        INSERT INTO queen.group_allowances (group_id, tokens, refilled_at, partition_ids, lease_ids, held)
        VALUES (reader, coalesce(tokens_left, 0), at, old_partitions, old_leases, old_slots);
    ELSE
        UPDATE queen.group_allowances SET tokens = coalesce(tokens_left, 0), refilled_at = at,
            partition_ids = coalesce(old_partitions, partition_ids), lease_ids = coalesce(old_leases, lease_ids), held = old_slots,
            recent_partition_ids = partitions, recent_lease_ids = leases, recent_held = new_slots,
            recount_at = coalesce(next_recount, recount_at)
        WHERE ctid = stored.ctid;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.update_allowance TO PUBLIC;

-- Returns the tokens of messages that were leased and not delivered. The next reader caps the bucket.
CREATE OR REPLACE FUNCTION queen.refund_tokens(reader int, messages bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(1380404566, reader);
    UPDATE queen.group_allowances SET tokens = tokens + messages
    WHERE ctid = (SELECT ctid FROM queen.group_allowances WHERE group_id BETWEEN reader AND reader ORDER BY group_id DESC LIMIT 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.refund_tokens TO PUBLIC;

-- Trigger: deletes the allowance of a deleted group.
CREATE OR REPLACE FUNCTION queen.delete_allowance() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.group_allowances WHERE group_id = OLD.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_allowance FROM PUBLIC;
CREATE TRIGGER delete_allowance AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
EXECUTE FUNCTION queen.delete_allowance();
