-- Extends the unfinished messages of a live lease, and never shortens it. Returns their partitions, their earliest
-- expiry, and whether a row was skipped because it was locked or had just changed.
--
--   $1 lease_id uuid              $2 seconds float8 (NULL renews the lease for its own duration, unless that was just done)
WITH live AS MATERIALIZED (
    SELECT ctid AS address, xmin AS version, due_at AS old_due FROM queen.deliveries d
    WHERE lease_id = $1 AND coalesce(due_at > statement_timestamp(), false)
        AND ($2::float8 IS NOT NULL OR started_at < statement_timestamp() - interval '250 milliseconds')
        AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = d.group_id)),
held AS MATERIALIZED (
    SELECT l.* FROM live l, LATERAL (SELECT FROM queen.deliveries WHERE ctid = l.address AND xmin = l.version FOR UPDATE SKIP LOCKED) d),
-- `least` and `noted` matter only if the lease began in the future, because the clock was ahead.
extended AS (
    UPDATE queen.deliveries d SET started_at = statement_timestamp(),
        due_at = greatest(least(d.due_at, statement_timestamp() + (d.due_at - d.started_at)),
                          statement_timestamp() + coalesce(make_interval(secs => $2), d.due_at - d.started_at))
    FROM held h WHERE d.ctid = h.address RETURNING d.partition_id, d.group_id, d.due_at, h.old_due),
noted AS MATERIALIZED (
    SELECT queen.note_due(partition_id, group_id, min(due_at)) AS due FROM extended WHERE due_at < old_due
    GROUP BY partition_id, group_id ORDER BY partition_id, group_id)
SELECT coalesce(array_agg(DISTINCT partition_id), '{}'), least(min(due_at), (SELECT min(due) FROM noted)),
    (SELECT count(*) FROM live) > count(*) FROM extended
