-- What a retention step reads about queues and partitions (`steps.rs`). The planner inlines those in the language SQL.

-- Returns a queue's rules for segments (kind 0) or hashes (kind 1), as the times before which rows expire. `id` is NULL while the queue
-- is fenced, so that none of its partitions is found.
--
-- The group of the console's test page has no say, or a test could delete messages that no real group has read. Without it and without
-- groups that have never popped, the queue `has_plain_groups`: the cursors of `groups` are all that matters.
CREATE OR REPLACE FUNCTION queen.retention_rules(queue int, kind int)
RETURNS TABLE (id int, is_fenced boolean, keeps_last boolean, period float8, due_before timestamptz, completed_before timestamptz,
    aged_before timestamptz, waited_before timestamptz, deduplicated_from timestamptz, misdated_before timestamptz, groups int[],
    test_group int, has_plain_groups boolean) LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN NOT q.fenced THEN q.id END, q.fenced, queen.keeps_last(q), queen.list_period(q, kind),
        now() - make_interval(secs => queen.list_period(q, kind)), now() - make_interval(secs => queen.completed_period(q)),
        now() - make_interval(secs => queen.retention_period(q)), now() - make_interval(secs => queen.max_wait_period(q)),
        now() - make_interval(secs => q.dedup_window_seconds), (SELECT queen.misdated_before(now())),
        ARRAY (SELECT g.id FROM queen.consumer_groups g WHERE g.queue_id + 0 = queue AND g.mode IS NOT NULL),
        t.id, t.id IS NULL AND (SELECT * FROM queen.unregistered_group(queue)) IS NULL
    FROM queen.queues q
    LEFT JOIN LATERAL (SELECT g.id FROM queen.consumer_groups g WHERE g.queue_id = queue AND g.name = '__console_test__' LIMIT 1) t ON true
    WHERE q.id = queue OFFSET 0
$$;
GRANT EXECUTE ON FUNCTION queen.retention_rules TO PUBLIC;

-- Returns a partition that an age list of `queue` names, unless it is gone. Of the `groups`, `cursors` have a cursor there, and the lowest
-- is at `committed`. Cursors are not read for a partition without segments.
CREATE OR REPLACE FUNCTION queen.listed_partition(part bigint, queue int, groups int[])
RETURNS TABLE (address tid, log_start bigint, txns_start bigint, last_offset bigint, last_write_at timestamptz, cursors bigint, committed bigint)
LANGUAGE sql STABLE AS $$
    SELECT p.ctid, p.log_start, p.txns_start, p.last_offset, p.last_write_at, c.*
    FROM (SELECT ctid, queue_id, log_start, txns_start, last_offset, last_write_at FROM queen.log_partitions
          WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1) p,
        LATERAL (SELECT count(*), min(c.committed) FROM (SELECT unnest(groups) AS id) g, queen.cursor_by_key(part, g.id) c
                 WHERE p.log_start <= p.last_offset) c
    WHERE p.queue_id = queue OFFSET 0
$$;
GRANT EXECUTE ON FUNCTION queen.listed_partition TO PUBLIC;

-- Returns the time from which a row's age counts. That is its commit time, unless the clock was wrong then.
CREATE OR REPLACE FUNCTION queen.retention_time(created_at timestamptz, row_xmin xid, misdated_before timestamptz) RETURNS timestamptz
LANGUAGE sql STABLE RETURN CASE WHEN created_at > now() THEN queen.aged_from(created_at, row_xmin)
    WHEN created_at < misdated_before THEN queen.corrected_time(created_at, row_xmin, now()) ELSE created_at END;
GRANT EXECUTE ON FUNCTION queen.retention_time TO PUBLIC;

-- Returns the first offset of the segment that `keepLastMessage` keeps: the newest with a message for all groups. Replays for only some
-- groups, and the placeholders of removed messages, do not count.
CREATE OR REPLACE FUNCTION queen.last_message_segment(part bigint, log_start bigint) RETURNS TABLE (base_offset bigint) LANGUAGE sql STABLE AS $$
    SELECT s.base_offset FROM queen.log_segments s WHERE s.partition_id = part AND s.base_offset >= log_start AND s.message_count > (
        SELECT count(*) FROM queen.group_replays r
        WHERE r.partition_id = part AND r.log_offset >= s.base_offset AND r.log_offset < s.base_offset + s.message_count
            AND (r.group_name IS NOT NULL OR r.is_superseded OR cardinality(r.hidden_from) > 0))
    ORDER BY s.base_offset DESC LIMIT 1
$$;
GRANT EXECUTE ON FUNCTION queen.last_message_segment TO PUBLIC;

-- Returns how many of the messages from `low` to before `high` the slowest group has not finished. Without a group, all are `unread`.
-- `has_errors` means that one of them is a held job, or has a last error, which can quote its payload.
CREATE OR REPLACE FUNCTION queen.expiring_work(queue int, test_group int, part bigint, low bigint, high bigint, last_offset bigint,
    last_write_at timestamptz) RETURNS TABLE (unread bigint, has_errors boolean) LANGUAGE sql STABLE AS $$
    SELECT (SELECT coalesce(max(greatest(high - greatest(c.committed + 1, c.handed_out + 1, low), 0) + (
                SELECT count(*) FROM queen.deliveries d WHERE c.handed_out IS NOT NULL AND d.partition_id = part AND d.group_id = c.group_id
                    AND d.log_offset >= greatest(c.committed + 1, low) AND d.log_offset < high)), high - low)
            FROM queen.positions(queue, part, low, last_offset, last_write_at, false) c WHERE c.group_id IS DISTINCT FROM test_group),
        (SELECT true FROM queen.consumer_groups g, queen.cursor_by_key(part, g.id) c
         WHERE g.queue_id + 0 = queue AND g.mode IS NOT NULL AND (queen.error_offset(c.last_error) < high OR c.held_offset BETWEEN low AND high - 1
            OR c.handed_out >= low AND (SELECT true FROM queen.deliveries d WHERE d.partition_id = part AND d.group_id = c.group_id
                AND d.log_offset >= low AND d.log_offset < high AND d.last_error IS NOT NULL LIMIT 1)) LIMIT 1)
$$;
GRANT EXECUTE ON FUNCTION queen.expiring_work TO PUBLIC;

-- Returns the time until the next visit of a row that is `overdue` and stays only for a group. It grows, but ends when another rule
-- applies. The longest time keeps the visits of a very wide queue near 1% of a core.
CREATE OR REPLACE FUNCTION queen.postponement(queue int, overdue interval, until_other_rule interval) RETURNS interval LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN least(greatest(overdue / 2, interval '10 seconds'), until_other_rule, CASE WHEN overdue > interval '2 hours'
        THEN greatest(interval '1 hour', (SELECT partitions FROM queen.stats WHERE queue_id = queue) * interval '3.6 milliseconds') END);
END $$;
GRANT EXECUTE ON FUNCTION queen.postponement TO PUBLIC;

-- Groups partitions into age lists. They share one if their times until expiry differ by about a second plus a sixteenth, so that few are
-- visited too early.
CREATE OR REPLACE FUNCTION queen.group_by_age(queues int[], ids bigint[], times timestamptz[], periods float8[])
RETURNS TABLE (queue_id int, oldest_at timestamptz, partition_ids bigint[]) LANGUAGE sql STABLE AS $$
    SELECT queue, min(at), array_agg(id) FROM (
        SELECT *, (row_number() OVER (PARTITION BY queue, band ORDER BY at) - 1) / 128 AS part
        FROM (SELECT unnest(queues), unnest(ids), unnest(times), unnest(periods)) AS u (queue, id, at, period),
            LATERAL (SELECT ceil(16 * ln(1 + greatest(date_part('epoch', at - now()) + period, 0) / 16)) AS band) b) u
    GROUP BY queue, band, part
$$;
GRANT EXECUTE ON FUNCTION queen.group_by_age TO PUBLIC;
