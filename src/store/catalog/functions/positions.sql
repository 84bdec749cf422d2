-- A consumer group's position in a partition, whether or not the group has a cursor there.
--
-- A cursor is created only when the group first pops from the partition, because creating a million cursors up front would take minutes.
-- Until then, the position is computed from the group's start setting. Pops, retention and lag reports all use these functions, so they
-- agree on that position. The planner inlines those in the language SQL, unless an argument is a subquery. The parameters from `part` to
-- `last_write_at` are the partition's id and its columns.

-- Returns a group's start time, which is moved back if the group registered while the clock was ahead. Such a group registered before the
-- clock was set back, and must not skip the messages that are pushed now. A start time after the registration was set on purpose.
CREATE OR REPLACE FUNCTION queen.start_time(subscribed_at timestamptz, registered_at timestamptz) RETURNS timestamptz LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN registered_at > statement_timestamp() + interval '5 seconds' AND subscribed_at <= registered_at
        THEN least(subscribed_at, statement_timestamp() - interval '1 minute') ELSE subscribed_at END
$$;
GRANT EXECUTE ON FUNCTION queen.start_time TO PUBLIC;

-- Identifies this database's sequence of transaction ids, so that a snapshot from a restored dump is recognized. A standby has the same
-- value.
CREATE OR REPLACE FUNCTION queen.xid_origin() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    server bigint := 0;
BEGIN
    -- Two restores into new servers can assign the same table and transaction ids, so the server counts too.
    IF has_function_privilege('pg_catalog.pg_control_system()', 'EXECUTE') THEN
        server := (SELECT system_identifier FROM pg_catalog.pg_control_system());
    END IF;
    RETURN server # (SELECT tableoid::bigint << 32 | xmin::text::bigint FROM queen.meta WHERE one);
END $$;
GRANT EXECUTE ON FUNCTION queen.xid_origin TO PUBLIC;

-- Finds by binary search the last offset of a partition that precedes a group's start time or registration.
--
-- The snapshot `seen` decides for the minute before a registration. Older segments had certainly committed, because no push runs that long,
-- and this test of their age keeps a restored dump from comparing the transaction ids of another database. If `origin` shows that the
-- snapshot was taken in this database, the snapshot also decides for segments that are dated after the registration.
--
-- Commit times and visibility in a snapshot are both monotonic along a partition, which allows the binary search. It tries the newest
-- segment first. The caller's `last_offset` may lie beyond the segments that this statement sees; those came after the registration.
CREATE OR REPLACE FUNCTION queen.last_skipped(partition bigint, log_start bigint, last_offset bigint, since timestamptz, seen pg_snapshot, origin bigint)
RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    skipped bigint := log_start - 1;
    ahead   bigint := last_offset + 1;
    look_at bigint := last_offset;
    segment record;
BEGIN
    WHILE skipped + 1 < ahead LOOP
        SELECT s.base_offset AS first, s.base_offset + s.message_count - 1 AS last,
            CASE WHEN seen IS NULL THEN s.created_at < since
                 WHEN s.created_at < since - interval '1 minute' THEN true
                 WHEN NOT pg_visible_in_snapshot(s.writer, seen) THEN false
                 ELSE s.created_at < since OR origin IS NOT DISTINCT FROM queen.xid_origin() END AS is_skipped
        INTO segment FROM queen.log_segments s
        WHERE s.partition_id = partition AND s.base_offset <= look_at ORDER BY s.base_offset DESC LIMIT 1;
        IF NOT FOUND THEN
            RETURN skipped;
        ELSIF NOT segment.is_skipped THEN
            ahead := segment.first;
        ELSIF look_at = last_offset THEN
            RETURN segment.last;
        ELSE
            skipped := greatest(segment.last, look_at);
        END IF;
        look_at := skipped + (ahead - skipped) / 2;
    END LOOP;
    RETURN skipped;
END $$;
GRANT EXECUTE ON FUNCTION queen.last_skipped TO PUBLIC;

-- Returns the offset just before the first message that the group `g` should receive from a partition. It searches the segments only if
-- the group's start time may fall between the partition's oldest and newest message.
CREATE OR REPLACE FUNCTION queen.start_of(g queen.consumer_groups, part bigint, log_start bigint, last_offset bigint, last_write_at timestamptz)
RETURNS TABLE (committed bigint) LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN g.mode = 'all' THEN log_start - 1
        WHEN last_write_at < queen.start_time(g.subscribed_at, g.registered_at) - interval '1 minute' THEN last_offset
        WHEN (SELECT s.created_at >= g.subscribed_at AND pg_visible_in_snapshot(s.writer, g.snapshot) IS NOT TRUE FROM queen.log_segments s
              WHERE s.partition_id = part AND s.base_offset >= log_start ORDER BY s.base_offset LIMIT 1) THEN log_start - 1
        ELSE queen.last_skipped(part, log_start, last_offset, queen.start_time(g.subscribed_at, g.registered_at),
            CASE g.mode WHEN 'new' THEN g.snapshot END, g.snapshot_origin) END
$$;
GRANT EXECUTE ON FUNCTION queen.start_of TO PUBLIC;

-- Returns the position of the group `g`, with columns like those of a cursor and of `queen.cursor_wait`, whose `until` is `held_until`.
-- A group that has never popped has a position only where it has a cursor.
--
-- This is how other features learn what a group has finished, on both kinds of queue. Everything up to `committed` is finished. On an
-- unordered queue, later messages up to `handed_out` may be finished too. There `net_position` is the position that an ordered group with
-- the same lag would have, and `leased_messages` and `message_leases` count the messages in flight and their leases. These columns cost a
-- read of every unfinished message, and are NULL unless `counts` is set.
CREATE OR REPLACE FUNCTION queen.position_in(g queen.consumer_groups, part bigint, log_start bigint, last_offset bigint, last_write_at timestamptz,
    counts boolean DEFAULT true)
RETURNS TABLE (partition_id bigint, group_id int, committed bigint, total_consumed bigint, handed_out bigint, next_due timestamptz,
    net_position bigint, leased_messages bigint, message_leases bigint, batch_end bigint, worker_id uuid, lease_expires_at timestamptz,
    lease_acquired_at timestamptz, not_before timestamptz, uncharged_attempts int, running bigint[], rate_at timestamptz, wait_reason text,
    held_until timestamptz, leased_until timestamptz, is_paused boolean, pause_ends_at timestamptz, last_paused_at timestamptz)
LANGUAGE sql STABLE AS $$
    SELECT part, g.id,
        coalesce(queen.finished_to(part, g.id, c.committed, c.handed_out), c.committed,
            (SELECT * FROM queen.start_of(g, part, log_start, last_offset, last_write_at))),
        CASE WHEN c.committed IS NULL THEN 0 WHEN c.handed_out IS NULL THEN c.consumed
            ELSE c.consumed + c.handed_out - c.committed - (c.deliveries).unfinished END,
        c.handed_out, c.next_due, c.handed_out - (c.deliveries).unfinished, (c.deliveries).leased, (c.deliveries).leases, c.batch_end, c.worker_id,
        c.lease_expires_at, coalesce(c.handed_at, c.lease_acquired_at),
        coalesce(CASE WHEN queen.keeps_delay(g.id, c.not_before) THEN c.not_before END, (c.deliveries).retry_at),
        CASE WHEN c.attempt_start > c.committed AND c.not_before IS NULL
            THEN c.attempts - c.batch_retry_count - coalesce(c.excused_attempts, 0) ELSE (c.deliveries).uncharged END,
        c.running, c.rate_at, c.reason, c.until, c.leased_until, c.is_paused IS TRUE, c.pause_ends_at, c.last_paused_at
    FROM (SELECT) one LEFT JOIN LATERAL (
        -- count_deliveries is strict, so it reads nothing without `counts`.
        SELECT c.*, w.*, queen.consumed(c), queen.count_deliveries(partition_id, group_id, greatest(committed, log_start - 1), handed_out,
            CASE WHEN counts THEN next_due END) AS deliveries
        FROM queen.log_consumers c, queen.cursor_wait(c, queen.keeps_delay(group_id, not_before), statement_timestamp()) w
        WHERE partition_id = part AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true
    WHERE g.mode IS NOT NULL OR c.committed IS NOT NULL
$$;
GRANT EXECUTE ON FUNCTION queen.position_in TO PUBLIC;

-- Like position_in, for the group with the id `reader`, which must belong to the partition's queue.
CREATE OR REPLACE FUNCTION queen.position_of(reader int, part bigint, log_start bigint, last_offset bigint, last_write_at timestamptz)
RETURNS TABLE (partition_id bigint, group_id int, committed bigint, total_consumed bigint, handed_out bigint, next_due timestamptz,
    net_position bigint, leased_messages bigint, message_leases bigint, batch_end bigint, worker_id uuid, lease_expires_at timestamptz,
    lease_acquired_at timestamptz, not_before timestamptz, uncharged_attempts int, running bigint[], rate_at timestamptz, wait_reason text,
    held_until timestamptz, leased_until timestamptz, is_paused boolean, pause_ends_at timestamptz, last_paused_at timestamptz)
LANGUAGE sql STABLE AS $$
    SELECT c.* FROM (SELECT * FROM queen.consumer_groups WHERE id = reader OFFSET 0) g,
        queen.position_in(g, part, log_start, last_offset, last_write_at) c OFFSET 0
$$;
GRANT EXECUTE ON FUNCTION queen.position_of TO PUBLIC;

-- Returns one of a queue's groups that have never popped, if it has any.
CREATE OR REPLACE FUNCTION queen.unregistered_group(queue int) RETURNS TABLE (id int) LANGUAGE sql STABLE AS $$
    SELECT g.id FROM queen.consumer_groups g WHERE g.queue_id BETWEEN queue AND queue AND g.mode IS NULL ORDER BY g.queue_id LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.unregistered_group TO PUBLIC;

-- Like position_in, for all groups of the partition's queue. Leftover cursors of deleted groups are excluded.
--
-- The cursor of a group that has popped is read by an index lookup, which avoids dead row versions. The other groups' cursors are found by
-- scanning the partition's cursors, because a queue may have too many such groups for one lookup each.
CREATE OR REPLACE FUNCTION queen.positions(queue int, part bigint, log_start bigint, last_offset bigint, last_write_at timestamptz,
    counts boolean DEFAULT true)
RETURNS TABLE (partition_id bigint, group_id int, committed bigint, total_consumed bigint, handed_out bigint, next_due timestamptz,
    net_position bigint, leased_messages bigint, message_leases bigint, batch_end bigint, worker_id uuid, lease_expires_at timestamptz,
    lease_acquired_at timestamptz, not_before timestamptz, uncharged_attempts int, running bigint[], rate_at timestamptz, wait_reason text,
    held_until timestamptz, leased_until timestamptz, is_paused boolean, pause_ends_at timestamptz, last_paused_at timestamptz)
LANGUAGE sql STABLE AS $$
    SELECT c.* FROM (SELECT * FROM queen.consumer_groups WHERE queue_id + 0 = queue AND mode IS NOT NULL) g,
        queen.position_in(g, part, log_start, last_offset, last_write_at, counts) c
    UNION ALL
    SELECT partition_id, group_id, committed, queen.consumed(c), NULL, NULL, NULL, NULL, NULL, batch_end, worker_id, lease_expires_at,
        lease_acquired_at, not_before, CASE WHEN attempt_start > committed THEN attempts - batch_retry_count END, NULL, NULL,
        w.reason, w.until, w.leased_until, w.is_paused, w.pause_ends_at, w.last_paused_at
    FROM queen.log_consumers c, queen.cursor_wait(c, true, statement_timestamp()) w
    WHERE partition_id = part AND (SELECT g.mode IS NULL FROM queen.consumer_groups g WHERE g.id = group_id)
        AND (SELECT * FROM queen.unregistered_group(queue)) IS NOT NULL
$$;
GRANT EXECUTE ON FUNCTION queen.positions TO PUBLIC;

-- Returns a position's unfinished messages after the offset `finished` and up to `handed_out`, which is NULL on an ordered queue.
-- `leased_until` is NULL unless the message has a live lease.
CREATE OR REPLACE FUNCTION queen.unfinished_messages(part bigint, reader int, finished bigint, handed_out bigint)
RETURNS TABLE (log_offset bigint, failures int, leased_until timestamptz) LANGUAGE sql STABLE AS $$
    SELECT log_offset, failures, CASE WHEN lease_id IS NOT NULL AND due_at > statement_timestamp() THEN due_at END
    FROM queen.deliveries WHERE handed_out IS NOT NULL AND partition_id = part AND group_id = reader AND log_offset > finished
$$;
GRANT EXECUTE ON FUNCTION queen.unfinished_messages TO PUBLIC;
