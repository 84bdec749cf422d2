-- The steps that take_messages and receive_messages share. `reader` is the id of the consumer group, and `at` is the time of the visit.
--
-- Steps on the usual path return a value and are called in assignments, because PERFORM runs a whole query for each call.

-- Returns the options of an unordered queue, or NULLs if the group is not on this queue or the queue is ordered. `retention` is NULL
-- if messages do not expire. It also limits the transaction's waits for locks, and raises if the tenant is being moved.
CREATE OR REPLACE FUNCTION queen.begin_leasing(queue int, reader int,
    OUT tenant uuid, OUT queue_name text, OUT deliveries_max int, OUT delay int, OUT retention int, OUT limits_partitions boolean)
LANGUAGE plpgsql AS $$
BEGIN
    SELECT q.tenant, q.name, q.max_deliveries, q.delayed_processing,
           CASE WHEN q.retention_enabled AND q.retention_seconds > 0 THEN q.retention_seconds END,
           q.limits_partitions
    INTO tenant, queue_name, deliveries_max, delay, retention, limits_partitions
    FROM queen.consumer_groups g, LATERAL (
        SELECT q.tenant, q.name, q.ordered, q.max_deliveries, q.delayed_processing, q.retention_enabled, q.retention_seconds,
               q.max_concurrency_per_partition > 0 OR q.max_rate_per_partition > 0 AS limits_partitions
        FROM queen.queues q WHERE q.id = g.queue_id OFFSET 0) q
    WHERE g.id = reader AND g.queue_id + 0 = queue AND NOT q.ordered AND (NOT g.fenced OR queen.check_queue(queue))
        AND set_config('lock_timeout', '500ms', true) <> '';
END $$;
GRANT EXECUTE ON FUNCTION queen.begin_leasing TO PUBLIC;

-- Locks the group's cursor in a partition, and then reads the clock and the partition. `address` is NULL if the cursor is missing or
-- another transaction has locked it. `leased_until` is the end of the cursor's wait (`queen.cursor_wait`), if it has one. It is at most a
-- day ahead, because PostgreSQL 15 cannot subtract `infinity`.
--
-- Waiting for the lock cannot deadlock while the caller holds no other cursor, which is what `may_wait` must say. The function never
-- waits for a cursor with an ordered lease, which an application may keep locked for a long time.
CREATE OR REPLACE FUNCTION queen.visit_partition(partition bigint, reader int, may_wait boolean,
    OUT address tid, OUT committed bigint, OUT handed_out bigint, OUT handed_at timestamptz, OUT next_due timestamptz,
    OUT attempt_end bigint, OUT leased_until timestamptz, OUT at timestamptz,
    OUT partition_name text, OUT queue_id int, OUT last_offset bigint, OUT log_start bigint)
LANGUAGE plpgsql AS $$
DECLARE
    wait_end timestamptz;
BEGIN
    SELECT c.ctid, c.committed, c.handed_out, c.handed_at, c.next_due, c.attempt_end, w.until
    INTO address, committed, handed_out, handed_at, next_due, attempt_end, wait_end
    FROM queen.log_consumers c, queen.cursor_wait(c, false, statement_timestamp()) w
    WHERE c.partition_id = partition AND c.group_id BETWEEN reader AND reader
    ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c SKIP LOCKED;
    IF NOT FOUND AND may_wait THEN
        SELECT c.ctid, c.committed, c.handed_out, c.handed_at, c.next_due, c.attempt_end, w.until
        INTO address, committed, handed_out, handed_at, next_due, attempt_end, wait_end
        FROM queen.log_consumers c, queen.cursor_wait(c, false, statement_timestamp()) w
        WHERE c.partition_id = partition AND c.group_id BETWEEN reader AND reader AND c.worker_id IS NULL
        ORDER BY c.group_id DESC LIMIT 1 FOR NO KEY UPDATE OF c;
    END IF;
    at := clock_timestamp();
    IF wait_end > at THEN
        leased_until := least(wait_end, at + interval '1 day');
    END IF;
    SELECT p.name, p.queue_id, p.last_offset, p.log_start INTO partition_name, queue_id, last_offset, log_start
    FROM queen.log_partitions p WHERE p.id BETWEEN partition AND partition ORDER BY p.id DESC LIMIT 1;
END $$;
GRANT EXECUTE ON FUNCTION queen.visit_partition TO PUBLIC;

-- Whether the group's cursor records a lease from the time when the queue was ordered, or NULL if it has no cursor in the partition.
-- It takes no lock.
CREATE OR REPLACE FUNCTION queen.has_ordered_lease(partition bigint, reader int) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT worker_id IS NOT NULL FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
            ORDER BY group_id DESC LIMIT 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.has_ordered_lease TO PUBLIC;

-- Leases a delivery to the broker itself, which then dead-letters or redrives the message.
CREATE OR REPLACE FUNCTION queen.lease_to_reaper(address tid, reaper uuid, at timestamptz) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE queen.deliveries SET lease_id = reaper, started_at = at, due_at = at + interval '10 seconds' WHERE ctid = address;
END $$;
GRANT EXECUTE ON FUNCTION queen.lease_to_reaper TO PUBLIC;

-- Returns the cursor's new next_due, after the deliveries that were due since `due` have been served.
--
-- Finished messages leave dead index entries up to one lease duration ahead, so a busy cursor looks only a second ahead. A quiet one
-- looks further each time. An imported cursor has no `handed_at`, and a wrong clock can leave one in the future. Both count as quiet,
-- or their partitions would be checked every second.
CREATE OR REPLACE FUNCTION queen.find_next_due(partition bigint, reader int, due timestamptz, at timestamptz, handed_at timestamptz)
RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    horizon constant timestamptz := at + CASE WHEN handed_at <= at + interval '5 seconds' THEN greatest(at - handed_at, interval '1 second')
                                              ELSE interval '1 day' END;
BEGIN
    RETURN coalesce((SELECT due_at FROM queen.deliveries WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition
                     AND queen.index_key(due_at) BETWEEN due AND horizon ORDER BY queen.index_key(due_at) LIMIT 1), horizon);
END $$;
GRANT EXECUTE ON FUNCTION queen.find_next_due TO PUBLIC;

-- Inserts the first delivery of the messages that follow the offset `delivered`, and returns the last of their offsets. `owners` has
-- the number of a pop for each message. The pops in `final_pops` get their message's last delivery.
CREATE OR REPLACE FUNCTION queen.insert_deliveries(partition bigint, reader int, delivered bigint, owners int[], leases uuid[],
    seconds float8[], final_pops int[], at timestamptz, first_received timestamptz)
RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.deliveries (partition_id, group_id, log_offset, lease_id, first_at, started_at, due_at, is_final)
    SELECT partition, reader, delivered + nth, leases[pop], first_received, at, at + make_interval(secs => seconds[pop]),
           pop = ANY (final_pops)
    FROM (SELECT unnest(owners) AS pop, generate_series(1, cardinality(owners)) AS nth) o;
    RETURN delivered + cardinality(owners);
END $$;
GRANT EXECUTE ON FUNCTION queen.insert_deliveries TO PUBLIC;

-- Writes a locked cursor whose messages are finished up to the offset `finished` and delivered up to `delivered`, and clears what
-- remains from ordered delivery. Returns `due`. The last two parameters come from fill_slots.
CREATE OR REPLACE FUNCTION queen.save_visit(address tid, finished bigint, delivered bigint, due timestamptz, served_at timestamptz,
    slot_offsets bigint[] DEFAULT NULL, bucket_full_at timestamptz DEFAULT NULL)
RETURNS timestamptz LANGUAGE plpgsql AS $$
BEGIN
    UPDATE queen.log_consumers SET committed = finished, total_consumed = total_consumed + (finished - committed), next_due = due,
        handed_out = nullif(delivered, finished), handed_at = served_at, due_marks = CASE WHEN due <= clock_timestamp() THEN due_marks END,
        worker_id = NULL, batch_end = NULL, lease_expires_at = NULL, not_before = NULL, batch_retry_count = 0,
        attempts = NULL, attempt_start = NULL, attempt_end = NULL, expired_ends = NULL, last_error = NULL,
        running = slot_offsets, rate_at = bucket_full_at
    WHERE ctid = address;
    RETURN due;
END $$;
GRANT EXECUTE ON FUNCTION queen.save_visit TO PUBLIC;
