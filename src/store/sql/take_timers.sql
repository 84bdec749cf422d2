-- Deletes or reschedules the timers that fire. Returns their positions from 0, and the number of locked timers.
-- $1 tenants, $2 queues, $3 keys, $4 message ids, $5 next message ids, $6 next due times (NULL deletes), $7 whether to record deletions,
-- $8 times of reading
WITH free AS MATERIALIZED (
  SELECT u.*, t.place FROM (SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[], $4::uuid[], $5::uuid[], $6::timestamptz[],
    $8::timestamptz[]) WITH ORDINALITY AS u (tenant, queue, key, message_id, next_id, next_at, read_at, nth)
    ORDER BY u.tenant, u.queue COLLATE "C", u.key COLLATE "C" OFFSET 0) u
  CROSS JOIN LATERAL (SELECT ctid AS place
    FROM queen.timers WHERE tenant = u.tenant AND queue = u.queue AND key = u.key AND message_id = u.message_id
    AND row_id > coalesce((SELECT * FROM queen.last_deletion(u.tenant, 'timers', u.queue, u.key)), -1) ORDER BY row_id DESC LIMIT 1
    FOR UPDATE) t
  WHERE (SELECT * FROM queen.staged_change(u.tenant, u.queue, u.key)) IS NULL),
gone AS (DELETE FROM queen.timers t USING free f WHERE f.next_at IS NULL AND t.ctid = f.place
  RETURNING t.row_id, t.tenant, t.queue, t.key, f.nth),
recorded AS (INSERT INTO queen.deleted_names (row_id, tenant, kind, scope, key)
  SELECT queen.deletion_mark(row_id), tenant, 'timers', queue, key FROM gone WHERE $7 ON CONFLICT DO NOTHING),
moved AS (UPDATE queen.timers t SET message_id = f.next_id, deliver_at = f.next_at, attempts = 0,
    fired_at = greatest(f.read_at, statement_timestamp()),
    fire_at = greatest(f.next_at, statement_timestamp()), last_error = NULL
  FROM free f WHERE f.next_at IS NOT NULL AND t.ctid = f.place RETURNING f.nth)
SELECT ARRAY(SELECT nth - 1 FROM gone UNION ALL SELECT nth - 1 FROM moved), (SELECT count(*) FROM free)
