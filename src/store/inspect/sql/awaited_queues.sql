-- Returns the queues with these labels that have staged messages or timers, with one index lookup for each name. A queue that does not exist yet
-- will get its labels from its name.
--
-- $1 tenant, $2 namespace or NULL, $3 task or NULL
WITH RECURSIVE staged (queue) AS (
  (SELECT queue::text COLLATE "C" FROM queen.staged_messages t WHERE t.tenant = $1 ORDER BY t.queue LIMIT 1)
  UNION ALL SELECT n.queue::text COLLATE "C" FROM staged d, LATERAL (
    SELECT queue FROM queen.staged_messages WHERE tenant = $1 AND queue > d.queue ORDER BY queue LIMIT 1) n),
timed (queue) AS (
  (SELECT queue::text COLLATE "C" FROM queen.timers t WHERE t.tenant = $1 ORDER BY t.queue LIMIT 1)
  UNION ALL SELECT n.queue::text COLLATE "C" FROM timed d, LATERAL (
    SELECT queue FROM queen.timers WHERE tenant = $1 AND queue > d.queue ORDER BY queue LIMIT 1) n),
changed (queue) AS (
  (SELECT queue::text COLLATE "C" FROM queen.staged_timers t WHERE t.tenant = $1 ORDER BY t.queue LIMIT 1)
  UNION ALL SELECT n.queue::text COLLATE "C" FROM changed d, LATERAL (
    SELECT queue FROM queen.staged_timers WHERE tenant = $1 AND queue > d.queue ORDER BY queue LIMIT 1) n)
SELECT u.queue FROM (SELECT queue FROM staged UNION SELECT queue FROM timed UNION SELECT queue FROM changed) u
LEFT JOIN LATERAL (SELECT namespace, task FROM queen.queues WHERE tenant = $1 AND name = u.queue LIMIT 1) q ON true
WHERE ($2::text IS NULL OR coalesce(q.namespace, split_part(u.queue, '.', 1)) = $2)
  AND ($3::text IS NULL OR coalesce(q.task, split_part(u.queue, '.', 2)) = $3)
