-- The unfinished messages of leases, with their id hashes and their queue's retry options. The hash is NULL or empty if
-- it has been purged. Takes no lock.
--
--   $1 lease_ids uuid[]
WITH held AS MATERIALIZED (SELECT * FROM queen.deliveries WHERE lease_id = ANY ($1)),
groups AS MATERIALIZED (
    SELECT g.id, g.name, q.* FROM queen.consumer_groups g, LATERAL (
        SELECT id AS queue_id, retry_limit, retry_delay, retry_backoff, retry_delay_max,
               dead_letter_queue OR dlq_after_max_retries AS dead_letters, max_concurrency > 0 OR profile IS NOT NULL AS may_block
        FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE g.id = ANY (ARRAY (SELECT DISTINCT group_id FROM held)) AND (NOT g.fenced OR queen.check_queue(g.queue_id)))
SELECT d.partition_id, d.group_id, d.log_offset, d.lease_id, d.due_at > statement_timestamp() AS is_live, d.failures,
       d.expiries::int, hash, g.name AS group_name, g.queue_id, g.retry_limit, g.retry_delay, g.retry_backoff, g.retry_delay_max,
       g.dead_letters, g.may_block OR d.is_final OR d.receives > 1 AS is_awaited
FROM held d JOIN groups g ON g.id = d.group_id LEFT JOIN LATERAL queen.hash_at(d.partition_id, d.log_offset) hash ON true
ORDER BY d.partition_id, d.log_offset
