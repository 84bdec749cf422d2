-- Finds the problems that need no cursors. A series of dead letters ends with a gap of an hour. Expired messages are no longer listed once
-- their queue keeps messages for longer.
-- $1 the most dead letters to count
SELECT x.kind AS symptom, q.tenant, q.name AS queue, x.group_name, x.amount, x.since,
  CASE WHEN q.max_wait_time_seconds = x.seconds THEN 'maxWaitTimeSeconds' ELSE 'retentionSeconds' END AS option, x.seconds FROM (
  SELECT 'queue_paused' AS kind, id AS queue_id, NULL::text AS group_name, paused_at AS since, NULL::bigint AS seconds,
    coalesce((SELECT pending FROM queen.stats WHERE queue_id = id), 0) AS amount FROM queen.queues WHERE paused_at IS NOT NULL
  UNION ALL SELECT 'dead_letters', s.queue_id, NULL, d.since, NULL, d.letters FROM queen.stats s, LATERAL (
      SELECT count(*) FILTER (WHERE failed_at > now() - interval '1 hour') AS letters,
        max(failed_at) FILTER (WHERE (failed_at - earlier < interval '1 hour') IS NOT TRUE) AS since
      FROM (SELECT failed_at, lead(failed_at) OVER (ORDER BY failed_at DESC) AS earlier
            FROM (SELECT failed_at FROM queen.dead_letters WHERE queue_id = s.queue_id ORDER BY failed_at DESC LIMIT $1) d) d) d
    WHERE s.dead_letters > 0
      AND (SELECT failed_at FROM queen.dead_letters WHERE queue_id = s.queue_id ORDER BY failed_at DESC LIMIT 1) > now() - interval '1 hour'
  UNION ALL SELECT 'expired_unread', queue_id, NULL, min(first_at), max(seconds), sum(messages)::bigint
    FROM queen.unread_expiries GROUP BY queue_id
  UNION ALL SELECT 'late_acks', g.queue_id, g.name, NULL, NULL, r.late_acks FROM queen.live_consumers() r,
    LATERAL (SELECT * FROM queen.consumer_groups WHERE id = r.group_id OFFSET 0) g WHERE r.late_acks > 0) x,
  LATERAL (SELECT * FROM queen.queues WHERE id = x.queue_id OFFSET 0) q
WHERE NOT q.fenced AND (x.seconds IS NULL OR x.seconds >= least(queen.retention_period(q), queen.max_wait_period(q)))
