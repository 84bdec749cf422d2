-- Applies each given timer's latest change from `queen.staged_timers`, and deletes the timer's rows there.
--
-- The SQL functions refuse the key of a repeating timer, but one can be scheduled before their transaction commits. It then stays. The
-- cancellation does nothing, and the delayed message gets a generated key.
-- $1 tenants, $2 queues, $3 keys, $4 whether to record deletions
WITH locked AS MATERIALIZED (
  SELECT s.* FROM (SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[]) AS u (tenant, queue, key)
    ORDER BY u.tenant, u.queue COLLATE "C", u.key COLLATE "C" OFFSET 0) u
  CROSS JOIN LATERAL (SELECT s.tenant, s.queue, s.key, s.writer, s.id FROM queen.staged_timers s
    WHERE s.tenant = u.tenant AND s.queue = u.queue AND s.key = u.key ORDER BY s.id FOR UPDATE) s),
taken AS (DELETE FROM queen.staged_timers s USING locked l WHERE s.writer = ANY (ARRAY[l.writer]) AND s.id = l.id),
latest AS MATERIALIZED (
  SELECT s.*, CASE WHEN NOT t.repeats THEN t.place END AS place,
    CASE WHEN t.repeats THEN 'push-' || s.message_id ELSE s.key END AS stored_key,
    queen.staged_deduplicates(s.transaction_id, s.key)
    AS deduplicates
  FROM (SELECT DISTINCT ON (tenant, queue, key) writer, id FROM locked ORDER BY tenant, queue, key, id DESC) l
  CROSS JOIN LATERAL (SELECT * FROM queen.staged_timers s WHERE s.writer = l.writer AND s.id = l.id OFFSET 0) s
  LEFT JOIN LATERAL (SELECT ctid AS place, repeat IS NOT NULL AS repeats
    FROM queen.timers WHERE tenant = s.tenant AND queue = s.queue AND key = s.key
    AND row_id > coalesce((SELECT * FROM queen.last_deletion(s.tenant, 'timers', s.queue, s.key)), -1) ORDER BY row_id DESC LIMIT 1) t ON true),
gone AS (DELETE FROM queen.timers t USING latest l WHERE l.deliver_at IS NULL AND t.ctid = l.place
  RETURNING t.row_id, t.tenant, t.queue, t.key),
recorded AS (INSERT INTO queen.deleted_names (row_id, tenant, kind, scope, key)
  SELECT queen.deletion_mark(row_id), tenant, 'timers', queue, key FROM gone WHERE $4 ON CONFLICT DO NOTHING),
changed AS (UPDATE queen.timers t SET partition = l.partition, fire_at = l.deliver_at, deliver_at = l.deliver_at,
    updated_at = l.staged_at, message_id = l.message_id, attempts = 0, is_zstd = false, is_encrypted = false, came_encrypted = false,
    txn = coalesce(l.transaction_id, l.message_id::text), producer_sub = NULL, last_error = NULL, repeat = NULL,
    payload = convert_to(l.payload, 'UTF8'), headers = l.headers, deduplicates = l.deduplicates,
    fired_at = NULL, is_absolute = l.is_absolute
  FROM latest l WHERE l.deliver_at IS NOT NULL AND t.ctid = l.place),
put AS (INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id,
    is_zstd, is_encrypted, txn, payload, headers, deduplicates, is_absolute)
  SELECT tenant, queue, stored_key, partition, deliver_at, deliver_at, staged_at, staged_at, message_id, false, false,
    coalesce(transaction_id, message_id::text), convert_to(payload, 'UTF8'), headers, deduplicates, is_absolute
  FROM latest WHERE deliver_at IS NOT NULL AND place IS NULL ORDER BY id)
SELECT tenant, count(deliver_at) - count(place) FROM latest GROUP BY tenant
