-- Sorts a backlog so that tenants take turns, as do their queues. It reads only two million rows, to stay within its timeout.
-- $1 the most rows, $2 the lookback in seconds, $3 and $4 a snapshot's open transactions and xmax to plan staged changes instead of due
-- timers
WITH backlog AS (
  (SELECT ctid AS place, message_id, tenant, queue, fire_at AS due_at FROM queen.timers t
  WHERE $4::text IS NULL AND fire_at <= statement_timestamp() AND fire_at >= queen.seconds_ago($2)
    AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))
    -- The first subquery runs once, and usually saves a lookup for each timer.
    AND ((SELECT true FROM queen.staged_timers WHERE writer > '0'::xid8 ORDER BY writer DESC LIMIT 1) IS NULL
      OR (SELECT * FROM queen.staged_change(t.tenant, t.queue, t.key)) IS NULL)
  ORDER BY fire_at LIMIT 2000000)
  UNION ALL
  (SELECT s.* FROM queen.new_writers($3, $4) w, LATERAL (SELECT ctid, message_id, tenant, queue::text, deliver_at FROM queen.staged_timers
    WHERE writer BETWEEN w.low AND w.high ORDER BY writer OFFSET 0) s
  WHERE $4 IS NOT NULL AND deliver_at < (SELECT statement_timestamp() + interval '10 seconds') LIMIT 2000000))
SELECT place::text, message_id, queen.queue_hash(tenant, queue) FROM (
  SELECT *, row_number() OVER (PARTITION BY tenant, queue ORDER BY due_at, message_id ROWS UNBOUNDED PRECEDING) AS turn FROM backlog) b
WHERE turn <= $1::bigint ORDER BY row_number() OVER (PARTITION BY tenant ORDER BY turn, due_at ROWS UNBOUNDED PRECEDING), due_at LIMIT $1
