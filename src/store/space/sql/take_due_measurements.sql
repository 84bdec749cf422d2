-- Takes the queues that are due for a measurement, and deletes the rows of queues that no longer have a limit.
--
-- A measurement costs about 5 microseconds per row. The interval is a multiple of that cost: a small one if pushes may be refused
-- wrongly, and a large one if the result is unlikely to matter. An unchanged queue below its limit is never due. An unchanged full one
-- is due daily, or sooner if it has timers, whose cancellation the statistics do not show.
WITH unlimited AS (
  DELETE FROM queen.queue_usage WHERE queue_id = ANY (ARRAY(
    SELECT queue_id FROM queen.queue_usage u
    WHERE (SELECT max_stored_bytes > 0 FROM queen.queues WHERE id = u.queue_id) IS NOT TRUE FOR UPDATE SKIP LOCKED))),
due AS MATERIALIZED (
  SELECT q.id, q.tenant, q.name, e.changes, e.cost FROM queen.queue_usage u
  CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = u.queue_id OFFSET 0) q
  LEFT JOIN LATERAL (SELECT * FROM queen.stats WHERE queue_id = u.queue_id OFFSET 0) s ON true
  CROSS JOIN LATERAL (SELECT u.accepted_bytes - u.accepted_before AS added, coalesce(s.appended + s.evicted, 0) AS changes,
    (coalesce(s.segments + s.partitions, 0) + u.timers + 400) * 5e-6::float8 AS cost) e
  CROSS JOIN LATERAL (SELECT u.measured_bytes + e.added >= q.max_stored_bytes AS is_full,
    e.added > 0 OR u.changes IS DISTINCT FROM e.changes AS has_changed) f
  CROSS JOIN LATERAL (SELECT CASE WHEN f.is_full AND f.has_changed THEN 4
    WHEN u.changes IS NULL OR e.added >= q.max_stored_bytes / 10 THEN 20 ELSE 1000 END AS factor) w
  WHERE q.max_stored_bytes > 0 AND NOT q.fenced
    AND (f.has_changed OR f.is_full AND (u.timers > 0 OR u.measured_at < now() - interval '1 day'))
    AND u.measured_at NOT BETWEEN now() - make_interval(secs => greatest(e.cost * w.factor, 0.5)) AND clock_timestamp()
  ORDER BY w.factor, u.measured_at LIMIT 32 FOR UPDATE OF u SKIP LOCKED),
taken AS (UPDATE queen.queue_usage u SET measured_at = now() FROM due d WHERE u.queue_id = ANY (ARRAY[d.id]) RETURNING d.*, u.accepted_bytes)
SELECT id, tenant, name, changes, accepted_bytes FROM taken ORDER BY cost
