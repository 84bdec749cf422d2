-- Messages with the header `queen-wait: earlier`, which wait until their group has finished all earlier messages of the partition.
--
-- Only the broker can read headers, so such a message is first leased like any other. If its cursor has a lower delivery, check_waiting then
-- takes the lease back and sets `is_waiting`. Every visit of a partition reads its lowest delivery, and wakes that row if it is waiting.
-- Nothing is counted, so it does not matter how the earlier messages end. A row that becomes due too early is checked again.

-- Returns the entries that may be delivered, each with the number of its group's dead letters at lower offsets, and holds back the others.
-- The number includes the earlier jobs whose replay lies behind the entry, until the group completes that replay or its dead letter is deleted.
-- The lease of an entry is NULL if its queue is ordered, where nothing is held back.
CREATE OR REPLACE FUNCTION queen.check_waiting(partitions bigint[], readers int[], offsets bigint[], leases uuid[])
RETURNS TABLE (entry bigint, dead_letters int) LANGUAGE plpgsql AS $$
DECLARE
    letters_max constant int := 10000;
    leased record;
    reader_name text;
    -- The highest offset that may be delivered.
    deliverable bigint;
    held bigint[];
    follow_up bigint;
    letters bigint[];
    -- The offsets of those replays, and of their jobs before the first replay.
    replays bigint[];
    origins bigint[];
BEGIN
    FOR leased IN
        SELECT partition, reader, lease, array_agg(log_offset) AS offsets, array_agg(nth) AS entries, min(log_offset) AS first, max(log_offset) AS last
        FROM unnest(partitions, readers, offsets, leases) WITH ORDINALITY AS u (partition, reader, log_offset, lease, nth)
        GROUP BY partition, reader, lease ORDER BY partition, reader
    LOOP
        SELECT name INTO reader_name FROM queen.consumer_groups WHERE id = leased.reader AND (NOT fenced OR queen.check_queue(queue_id))
            AND set_config('lock_timeout', '500ms', true) <> '';
        deliverable := leased.last;
        IF leased.lease IS NOT NULL THEN
            SELECT CASE WHEN lease_id = leased.lease AND log_offset = ANY (leased.offsets) THEN log_offset END INTO deliverable
            FROM queen.deliveries WHERE partition_id = leased.partition AND group_id = leased.reader AND log_offset > (
                SELECT committed FROM queen.log_consumers WHERE partition_id = leased.partition
                    AND group_id BETWEEN leased.reader AND leased.reader ORDER BY group_id DESC LIMIT 1)
            ORDER BY log_offset LIMIT 1;
            held := ARRAY (SELECT DISTINCT unnest(array_remove(leased.offsets, deliverable)) ORDER BY 1);
        END IF;
        IF leased.lease IS NOT NULL AND held <> '{}' THEN
            PERFORM queen.refund_rate(leased.partition, leased.reader, held, leased.lease);
            -- A locked row must not be skipped, because an ack of the whole lease would complete it. No row becomes due earlier, so the
            -- cursor's next_due stays valid.
            FOREACH follow_up IN ARRAY held LOOP
                UPDATE queen.deliveries SET is_waiting = true, lease_id = NULL, receives = 0, expiries = 0, is_final = false, first_at = NULL,
                    excused_attempts = NULL, started_at = clock_timestamp(), due_at = greatest(due_at, clock_timestamp() + interval '1 hour')
                WHERE partition_id = leased.partition AND group_id = leased.reader AND log_offset = follow_up
                    AND (lease_id = leased.lease) IS TRUE;
            END LOOP;
        END IF;
        CONTINUE WHEN deliverable IS NULL;

        -- One statement reads both, so that a concurrent replay is counted exactly once.
        SELECT ARRAY (
                (SELECT log_offset FROM queen.dead_letters WHERE partition_id = leased.partition AND log_offset < deliverable
                     AND (group_name = reader_name) IS TRUE ORDER BY log_offset LIMIT letters_max)
                UNION ALL
                (SELECT log_offset FROM queen.staged_letters WHERE partition_id = leased.partition AND log_offset < deliverable
                     AND group_name = reader_name ORDER BY id LIMIT letters_max)
                ORDER BY log_offset LIMIT letters_max),
            array_agg(behind.log_offset), array_agg(behind.first_offset)
        INTO letters, replays, origins
        FROM (SELECT r.log_offset, r.first_offset
              FROM (SELECT * FROM queen.group_replays WHERE partition_id = leased.partition AND log_offset > leased.first
                    ORDER BY log_offset LIMIT 10 * letters_max) r
              WHERE r.failed_group = reader_name AND r.first_offset < deliverable AND r.group_name IS DISTINCT FROM ''
                AND (reader_name = ANY (r.hidden_from)) IS NOT TRUE
                AND (r.log_offset > (SELECT coalesce(handed_out, committed) FROM queen.log_consumers WHERE partition_id = leased.partition
                                         AND group_id BETWEEN leased.reader AND leased.reader ORDER BY group_id DESC LIMIT 1)
                     OR (SELECT true FROM queen.deliveries WHERE partition_id = leased.partition AND group_id = leased.reader
                             AND log_offset = r.log_offset LIMIT 1)
                     OR (SELECT true FROM queen.dead_letters WHERE partition_id = leased.partition AND log_offset = r.log_offset
                             AND (group_name = reader_name) IS TRUE LIMIT 1)
                     OR r.log_offset = ANY (ARRAY (SELECT log_offset FROM queen.staged_letters WHERE partition_id = leased.partition
                                                       AND group_name = reader_name ORDER BY id LIMIT letters_max)))
              LIMIT letters_max) behind;
        -- A follow-up that is itself a replay keeps its first place, so that it does not count the replays of the next batch.
        RETURN QUERY SELECT u.nth, least(letters_max, width_bucket(u.log_offset - 1, letters) + (
                         SELECT count(*) FROM unnest(replays, origins) AS r (replay, origin)
                         WHERE r.replay > u.log_offset AND r.origin < coalesce((
                             SELECT first_offset FROM queen.group_replays WHERE partition_id = leased.partition AND log_offset = u.log_offset),
                             u.log_offset)))::int
                     FROM unnest(leased.entries, leased.offsets) AS u (nth, log_offset)
                     WHERE leased.lease IS NULL OR u.log_offset = deliverable;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.check_waiting TO PUBLIC;

-- Makes a waiting delivery of a locked cursor due, and returns its due time. Returns NULL if another transaction has locked it.
CREATE OR REPLACE FUNCTION queen.wake_waiting(partition bigint, reader int, target bigint, at timestamptz) RETURNS timestamptz
LANGUAGE plpgsql AS $$
DECLARE
    due timestamptz;
BEGIN
    UPDATE queen.deliveries SET is_waiting = NULL, started_at = least(due_at, at), due_at = least(due_at, at)
    WHERE ctid = (SELECT ctid FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset = target AND is_waiting
                  LIMIT 1 FOR UPDATE SKIP LOCKED)
    RETURNING due_at INTO due;
    RETURN due;
END $$;
GRANT EXECUTE ON FUNCTION queen.wake_waiting TO PUBLIC;
