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
