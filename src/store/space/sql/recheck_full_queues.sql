-- Makes retention check the full queues again whose slowest group has moved, according to the last census. Retention postpones
-- unfinished messages for up to an hour, and such a queue would refuse pushes until then.
--
-- A running check is not restarted, because a moving group would keep it at its first page. The queue gets another one afterwards.
WITH moved AS MATERIALIZED (
  SELECT u.queue_id, s.finished FROM queen.queue_usage u,
    LATERAL (SELECT * FROM queen.queues WHERE id = u.queue_id OFFSET 0) q,
    LATERAL (SELECT appended - pending AS finished, evicted FROM queen.stats WHERE queue_id = u.queue_id OFFSET 0) s
  WHERE u.measured_bytes + u.accepted_bytes - u.accepted_before >= q.max_stored_bytes AND q.max_stored_bytes > 0 AND NOT q.fenced
    AND queen.completed_period(q) IS NOT NULL AND s.finished > s.evicted AND s.finished IS DISTINCT FROM u.finished
    AND (SELECT 1 FROM queen.retention_rechecks WHERE queue_id = u.queue_id) IS NULL
  FOR UPDATE OF u SKIP LOCKED),
requested AS (INSERT INTO queen.retention_rechecks (queue_id) SELECT queue_id FROM moved ORDER BY queue_id ON CONFLICT DO NOTHING)
UPDATE queen.queue_usage u SET finished = m.finished FROM moved m WHERE u.queue_id = ANY (ARRAY[m.queue_id])
