-- Extends the unfinished messages of live leases on unordered queues. The result is that of `extend_cursors.sql`.
--
--   $1 lease_ids uuid[] (distinct)                   $2 seconds float8[] (may be NULL)
--   $3 renews boolean[] (for at least the lease's own duration, unless that was just done)
WITH live AS MATERIALIZED (
    SELECT u.*, d.* FROM unnest($1::uuid[], $2::float8[], $3::boolean[]) AS u (lease_id, seconds, renews),
    LATERAL (SELECT ctid AS address, xmin AS version, due_at AS old_due FROM queen.deliveries d
        WHERE d.lease_id = u.lease_id AND coalesce(due_at > statement_timestamp(), false)
            AND (u.seconds IS NOT NULL OR started_at < statement_timestamp() - interval '250 milliseconds')
            AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = d.group_id)
        OFFSET 0) d),
held AS MATERIALIZED (
    SELECT l.* FROM live l, LATERAL (SELECT FROM queen.deliveries WHERE ctid = l.address AND xmin = l.version FOR UPDATE SKIP LOCKED) d),
-- `least` and `noted` matter only if the lease began in the future, because the clock was ahead.
extended AS (
    UPDATE queen.deliveries d SET started_at = statement_timestamp(),
        due_at = greatest(least(d.due_at, statement_timestamp() + (d.due_at - d.started_at)),
                          statement_timestamp() + make_interval(secs => h.seconds),
                          statement_timestamp() + CASE WHEN h.renews THEN d.due_at - d.started_at END)
    FROM held h WHERE d.ctid = h.address RETURNING h.lease_id, d.partition_id, d.group_id, d.due_at, h.old_due),
noted AS MATERIALIZED (
    SELECT lease_id, queen.note_due(partition_id, group_id, min(due_at)) AS due_at FROM extended WHERE due_at < old_due
    GROUP BY partition_id, group_id, lease_id ORDER BY partition_id, group_id)
SELECT lease_id, array_remove(array_agg(DISTINCT partition_id), NULL), count(DISTINCT partition_id), min(due_at),
    count(is_live) > count(partition_id)
FROM (SELECT lease_id, partition_id, NULL::boolean AS is_live, due_at FROM extended
    UNION ALL SELECT lease_id, NULL, true, NULL FROM live
    UNION ALL SELECT lease_id, NULL, NULL, due_at FROM noted) steps
GROUP BY lease_id
