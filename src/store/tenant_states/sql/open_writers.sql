-- Uses `pg_locks` to find the open transactions that may write rows of tenant $1. There are three cases:
--
-- - The transaction called a SQL function like `queen.push` for this tenant. These functions take an advisory lock that identifies the
--   tenant.
-- - It wrote to a table that the SQL functions never write (`is_direct`). The tenant of such a write is unknown.
-- - It has no tenant's advisory lock, and has locked rows in a table of tenant data. Its tenant is unknown too.
--
-- Writers take their table locks before they check whether the tenant's writes are paused, so none is missed.
WITH locks AS MATERIALIZED (
  SELECT virtualtransaction, pid, relation, mode, objid, locktype = 'advisory' AND classid = 1380404558 AND objsubid = 2 AS is_mark,
    relation = ANY ('{queen.dead_letters, queen.letter_jobs, queen.kv, queen.timers, queen.stream_queries, queen.stream_shards,
      queen.queue_subscriptions, queen.label_subscriptions, queen.tenant_limits, queen.kv_quota,
      queen.traces, queen.move_tasks}'::regclass[]::oid[]) AS is_direct
  FROM pg_locks WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database()))
SELECT transaction, pid, is_application FROM (SELECT virtualtransaction AS transaction, min(pid) AS pid,
    bool_or(is_mark AND objid = (hashtext($1::uuid::text) & 2147483647)::oid) AS is_application, bool_or(is_mark) AS is_marked,
    bool_or(mode = 'RowExclusiveLock' AND is_direct) AS writes_directly,
    bool_or(mode IN ('RowShareLock', 'RowExclusiveLock') AND (is_direct OR relation = ANY ('{queen.queues, queen.consumer_groups,
      queen.log_partitions, queen.log_consumers, queen.deliveries, queen.log_age_lists}'::regclass[]::oid[]))) AS locks_rows
  FROM locks GROUP BY virtualtransaction) t
WHERE is_application OR writes_directly OR locks_rows AND NOT is_marked
