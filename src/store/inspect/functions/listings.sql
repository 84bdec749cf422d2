-- What the live listings share. The planner inlines these functions, unless an argument is a subquery.

-- Whether a cursor with these columns has no free slot or token under the limits per partition of its queue `q`.
CREATE OR REPLACE FUNCTION queen.is_at_limit(q queen.queues, part bigint, reader int, running bigint[], rate_at timestamptz) RETURNS boolean
LANGUAGE sql STABLE AS $$
    SELECT num_nonnulls(running, rate_at) > 0 AND queen.limited_until(part, reader, running, rate_at, q.max_concurrency_per_partition,
        q.max_rate_per_partition, statement_timestamp()) IS NOT NULL
$$;
GRANT EXECUTE ON FUNCTION queen.is_at_limit TO PUBLIC;

-- Returns the namespaces and tasks by which a group has recently popped from the queue `q`.
CREATE OR REPLACE FUNCTION queen.label_pops(q queen.queues, reader_name text) RETURNS TABLE (tenant uuid, namespace text, task text)
LANGUAGE sql STABLE AS $$
    SELECT s.tenant, s.namespace, s.task FROM (VALUES (q.namespace, ''), ('', q.task), (q.namespace, q.task)) AS l (namespace, task),
        LATERAL (SELECT * FROM queen.label_subscriptions
            WHERE tenant = q.tenant AND namespace = l.namespace AND task = l.task AND group_name = reader_name OFFSET 0) s
    WHERE l.namespace || l.task <> '' AND s.seen_at > statement_timestamp() - interval '10 minutes'
$$;
GRANT EXECUTE ON FUNCTION queen.label_pops TO PUBLIC;

-- Returns the columns of `CursorLag` that describe the position of the group `g` of the queue `q` in a partition, if it has one.
CREATE OR REPLACE FUNCTION queen.cursor_lag(q queen.queues, g queen.consumer_groups, part bigint, log_start bigint, last_offset bigint,
    last_write_at timestamptz)
RETURNS TABLE (partition_id bigint, group_id int, worker_id uuid, leased boolean, total_consumed bigint, lag bigint, oldest_at timestamptz,
    lag_seconds bigint, is_full boolean, is_paused boolean, pause_ends_at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT part, g.id, c.worker_id, (c.leased_until IS NOT NULL OR c.message_leases > 0) IS TRUE, c.total_consumed, s.lag, s.created_at,
        queen.whole_seconds(s.created_at, statement_timestamp()),
        s.created_at IS NOT NULL AND queen.is_at_limit(q, part, g.id, c.running, c.rate_at), c.is_paused, c.pause_ends_at
    FROM (SELECT * FROM queen.position_in(g, part, log_start, last_offset, last_write_at) OFFSET 0) c,
        queen.position_lag(part, g.id, c.committed, c.net_position, c.handed_out, c.next_due, log_start, last_offset) s
$$;
GRANT EXECUTE ON FUNCTION queen.cursor_lag TO PUBLIC;

-- Returns a partition's backlog for all groups of `queue`, or for the group `reader`. The other of the two must be NULL. All these groups have
-- finished the messages up to `done`. `ready` leaves out the leased messages, and on an unordered queue those that wait for a retry.
CREATE OR REPLACE FUNCTION queen.partition_backlog(queue int, reader int, part bigint, log_start bigint, last_offset bigint, last_write_at timestamptz)
RETURNS TABLE (done bigint, pending bigint, processing bigint, ready bigint, consumed bigint, last_lease_at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT greatest(c.worst, log_start - 1), w.pending, least(c.leased, w.pending), greatest(least(w.pending, last_offset - c.worst_due) - c.leased, 0),
        c.consumed, c.last_lease_at
    FROM (SELECT min(committed) AS worst, min(greatest(committed, net_position)) AS worst_net, max(lease_acquired_at) AS last_lease_at,
            coalesce(sum(CASE WHEN leased_until IS NOT NULL THEN greatest(batch_end - committed, 0) ELSE leased_messages END), 0)::bigint AS leased,
            coalesce(sum(total_consumed), 0)::bigint AS consumed,
            min(greatest(committed, net_position) + CASE WHEN handed_out IS NOT NULL AND not_before IS NOT NULL THEN (
                SELECT count(*) FROM queen.deliveries WHERE queen.index_key(group_id) = c.group_id AND queen.index_key(partition_id) = part
                    AND queen.index_key(due_at) > statement_timestamp() AND lease_id IS NULL AND log_offset + 0 >= log_start) ELSE 0 END) AS worst_due
        FROM (SELECT * FROM queen.positions(queue, part, log_start, last_offset, last_write_at) WHERE queue IS NOT NULL
              UNION ALL SELECT * FROM queen.position_of(reader, part, log_start, last_offset, last_write_at) WHERE reader IS NOT NULL) c) c,
        LATERAL (SELECT greatest(last_offset - greatest(c.worst_net, log_start - 1), 0) AS pending) w
$$;
GRANT EXECUTE ON FUNCTION queen.partition_backlog TO PUBLIC;

-- Returns the dead letters of a tenant, of one of its queues, or of some partitions, newest first. Only one branch runs, and each has its own
-- index. A caller must not sort them again, or it reads them all.
CREATE OR REPLACE FUNCTION queen.newest_letters(of_tenant uuid, queue int, partitions bigint[]) RETURNS SETOF queen.dead_letters
LANGUAGE sql STABLE AS $$
    (SELECT * FROM queen.dead_letters WHERE partitions IS NULL AND queue IS NULL AND tenant = of_tenant ORDER BY failed_at DESC, id DESC)
    UNION ALL
    (SELECT * FROM queen.dead_letters WHERE partitions IS NULL AND queue_id = queue AND (tenant = of_tenant) IS TRUE ORDER BY failed_at DESC, id DESC)
    UNION ALL
    (SELECT * FROM queen.letters_in(partitions) WHERE partitions IS NOT NULL AND tenant = of_tenant ORDER BY failed_at DESC, id DESC)
$$;
GRANT EXECUTE ON FUNCTION queen.newest_letters TO PUBLIC;
