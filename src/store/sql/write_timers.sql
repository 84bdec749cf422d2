-- Inserts, updates and deletes timers.
-- $1 tenants, $2 queues, $3 keys, $4 due times (NULL deletes), $5 partitions, $6 message ids, $7 is_zstd, $8 is_encrypted, $9 transaction
-- ids, $10 producers, $11 payloads, $12 schedules, $13 came_encrypted, $14 headers, $15 the time of writing, $16 whether to record
-- deletions, $17 deduplicates, $18 is_absolute
WITH given AS MATERIALIZED (SELECT n.*, t.place
  FROM unnest($1::uuid[], $2::text[], $3::text[], $4::timestamptz[], $5::text[], $6::uuid[], $7::boolean[], $8::boolean[],
    $9::text[], $10::text[], $11::bytea[], $12::text[], $13::boolean[], $14::text[], $17::boolean[], $18::boolean[])
    AS n (tenant, queue, key, deliver_at, partition, message_id, is_zstd, is_encrypted, txn, producer_sub, payload, repeat,
      came_encrypted, headers, deduplicates, is_absolute)
  LEFT JOIN LATERAL (SELECT ctid AS place
    FROM queen.timers WHERE tenant = n.tenant AND queue = n.queue AND key = n.key
    AND row_id > coalesce((SELECT * FROM queen.last_deletion(n.tenant, 'timers', n.queue, n.key)), -1) ORDER BY row_id DESC LIMIT 1) t ON true),
gone AS (DELETE FROM queen.timers t USING given g WHERE g.deliver_at IS NULL AND t.ctid = g.place
  RETURNING t.row_id, t.tenant, t.queue, t.key),
recorded AS (INSERT INTO queen.deleted_names (row_id, tenant, kind, scope, key)
  SELECT queen.deletion_mark(row_id), tenant, 'timers', queue, key FROM gone WHERE $16 ON CONFLICT DO NOTHING),
changed AS (UPDATE queen.timers t SET partition = g.partition, fire_at = g.deliver_at, deliver_at = g.deliver_at,
    updated_at = $15, message_id = g.message_id, attempts = 0, is_zstd = g.is_zstd, is_encrypted = g.is_encrypted,
    came_encrypted = g.came_encrypted, txn = g.txn, producer_sub = g.producer_sub, last_error = NULL, payload = g.payload,
    repeat = g.repeat, headers = g.headers, deduplicates = g.deduplicates, is_absolute = g.is_absolute,
    fired_at = CASE WHEN t.deliver_at = g.deliver_at THEN t.fired_at END
  FROM given g WHERE g.deliver_at IS NOT NULL AND t.ctid = g.place),
put AS (INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at,
    message_id, is_zstd, is_encrypted, txn, producer_sub, payload, repeat, came_encrypted, headers, deduplicates, is_absolute)
  SELECT tenant, queue, key, partition, deliver_at, deliver_at, $15, $15, message_id, is_zstd, is_encrypted, txn,
    producer_sub, payload, repeat, came_encrypted, headers, deduplicates, is_absolute
  FROM given WHERE deliver_at IS NOT NULL AND place IS NULL)
SELECT pg_current_xact_id()::text
