-- 100,000 timers that are not due. The triggers would only check them, and are skipped to save time.
BEGIN;
SET LOCAL session_replication_role = replica;
INSERT INTO queen.timers
  (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, is_zstd, is_encrypted, txn, payload)
SELECT queen.default_tenant(), 'timed-' || n / 1000, n, 'p', due, due, now(), now(), md5(n::text)::uuid, false, false, n, '1'
FROM generate_series(100000, 199999) n, LATERAL (SELECT now() + n * interval '1 second') AS later (due);
COMMIT;
