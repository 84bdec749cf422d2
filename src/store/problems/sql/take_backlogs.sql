-- Takes the queues with a backlog whose last check is longest ago: up to 1,000, with about 10,000 groups.
WITH due AS MATERIALIZED (SELECT s.*, g.groups, sum(g.groups) OVER (ORDER BY check_at NULLS FIRST, queue_id) - g.groups AS before
  FROM (SELECT queue_id, pending, oldest_pending_at, last_write_at, CASE WHEN check_at <= clock_timestamp() THEN check_at END AS check_at
        FROM queen.stats WHERE pending > 0 ORDER BY 5 NULLS FIRST LIMIT 1000) s,
    LATERAL (SELECT count(*) AS groups FROM (SELECT FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[s.queue_id])
      ORDER BY g.queue_id, g.name LIMIT 10000) g) g),
taken AS MATERIALIZED (SELECT * FROM due WHERE before < 10000),
postponed AS (UPDATE queen.stats s SET check_at = now()
  FROM taken t, LATERAL (SELECT ctid AS address FROM queen.stats WHERE queue_id = t.queue_id FOR NO KEY UPDATE SKIP LOCKED) l
  WHERE s.ctid = l.address)
SELECT q.id, q.tenant, q.name, t.pending, t.groups, q.paused_at IS NOT NULL AS is_paused, now() AS at,
  CASE WHEN q.profile IS NOT NULL THEN (SELECT t.last_write_at FROM queen.queues o
    WHERE o.profile ->> 'deadLetterQueue' = q.name COLLATE "default" AND (o.tenant = q.tenant) IS TRUE LIMIT 1) END AS redriven_at,
  t.oldest_pending_at + make_interval(secs => greatest(q.delayed_processing, q.window_buffer, 0)) AS deliverable_at
FROM taken t, LATERAL (SELECT * FROM queen.queues WHERE id = t.queue_id OFFSET 0) q WHERE NOT q.fenced
