-- 10,000 idle queues, each with a partition and a consumer group. The triggers are skipped to save time.
BEGIN;
SET LOCAL session_replication_role = replica;
WITH queues AS (INSERT INTO queen.queues (name) SELECT 'idle-' || n FROM generate_series(1, 10000) n RETURNING id),
partitions AS (INSERT INTO queen.log_partitions (queue_id, name) SELECT id, 'p' FROM queues)
INSERT INTO queen.consumer_groups (queue_id, name, mode, registered_at) SELECT id, 'idle', 'all', now() FROM queues;
COMMIT;
