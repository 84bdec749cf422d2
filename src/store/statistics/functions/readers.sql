-- What the readers of statistics share. The planner inlines these functions, unless an argument is a subquery.

-- Sums what the live brokers know about the consumers of each group.
CREATE OR REPLACE FUNCTION queen.live_consumers() RETURNS TABLE (group_id int, waiting bigint, late_acks bigint) LANGUAGE sql STABLE AS $$
    SELECT u.group_id, sum(u.waiting)::bigint, sum(u.late_acks)::bigint
    FROM queen.brokers b JOIN queen.consumer_reports r ON r.broker_id = b.id,
        unnest(r.group_ids, r.waiting, r.late_acks) AS u (group_id, waiting, late_acks)
    WHERE b.last_seen > clock_timestamp() - interval '10 seconds' GROUP BY u.group_id
$$;
GRANT EXECUTE ON FUNCTION queen.live_consumers TO PUBLIC;

-- Returns the partitions in which a group was slowest at its last census: up to 100 in each state.
CREATE OR REPLACE FUNCTION queen.slowest_partitions(reader int) RETURNS SETOF queen.log_partitions LANGUAGE sql STABLE AS $$
    SELECT p.* FROM unnest((SELECT slowest_partitions FROM queen.group_stats WHERE group_id = reader)) AS listed (id),
        LATERAL (SELECT * FROM queen.log_partitions WHERE id BETWEEN listed.id AND listed.id ORDER BY id DESC LIMIT 1) p
$$;
GRANT EXECUTE ON FUNCTION queen.slowest_partitions TO PUBLIC;

-- Returns the latest time at which a queue's result from `result_at` is known to have held. A result holds until its queue becomes due.
CREATE OR REPLACE FUNCTION queen.valid_at(queue int, result_at timestamptz) RETURNS TABLE (at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT greatest(result_at, (
        SELECT least(due_at, statement_timestamp()) FROM queen.censuses WHERE queue_id = queue AND counted_at = result_at AND NOT is_deferred))
$$;
GRANT EXECUTE ON FUNCTION queen.valid_at TO PUBLIC;

-- Returns the whole seconds from one time to a later one, or 0.
CREATE OR REPLACE FUNCTION queen.whole_seconds(since timestamptz, until timestamptz) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT greatest(floor(date_part('epoch', until - since)), 0)::bigint
$$;
GRANT EXECUTE ON FUNCTION queen.whole_seconds TO PUBLIC;

-- Returns the partitions by state and the deliverable messages of the result `s`, with the current pause and limits of its whole group. The
-- stored number of slots was exact at the last delivery, so the leases are read only if that was a while ago.
CREATE OR REPLACE FUNCTION queen.group_states(q queen.queues, g queen.consumer_groups, s queen.group_stats)
RETURNS TABLE (ready bigint, deliverable bigint, leased bigint, waiting bigint, limited bigint, paused bigint) LANGUAGE sql STABLE AS $$
    SELECT coalesce(CASE WHEN NOT is_paused AND NOT is_limited THEN s.ready END, 0),
        coalesce(CASE WHEN NOT is_paused AND NOT is_limited THEN s.deliverable END, 0), coalesce(s.leased, 0),
        coalesce(CASE WHEN NOT is_paused THEN s.waiting END, 0), coalesce(CASE WHEN NOT is_paused THEN s.limited + s.ready * is_limited::int END, 0),
        coalesce(s.paused + (s.ready + s.waiting + s.limited) * is_paused::int, 0)
    FROM (SELECT q.paused_at IS NOT NULL OR g.name = ANY (q.paused_groups) AS is_paused, (
        SELECT q.max_messages_per_second > 0 AND tokens < 1 AND refilled_at > statement_timestamp() - interval '2 s'
            OR CASE WHEN q.max_concurrency NOT BETWEEN 1 AND coalesce(held + recent_held, 0) THEN false
                WHEN refilled_at > statement_timestamp() - interval '10 s' THEN true
                ELSE (queen.live_leases(g.id, statement_timestamp(), partition_ids || recent_partition_ids,
                    lease_ids || recent_lease_ids)).slots >= q.max_concurrency END
        FROM queen.group_allowances WHERE s.ready > 0 AND (q.max_concurrency > 0 OR q.max_messages_per_second > 0)
            AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) IS TRUE AS is_limited OFFSET 0) held
$$;
GRANT EXECUTE ON FUNCTION queen.group_states TO PUBLIC;
