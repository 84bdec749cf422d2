-- The unfinished messages of leases, with their id hashes and their queue's retry options. The hash is NULL or empty if
-- it has been purged. Takes no lock.
--
--   $1 lease_ids uuid[] (distinct)
-- With `named`, of a lease that has `rows_max` messages or more, only those that decide its acks are read:
--   Per lease:  $2 rows_max bigint[]        $3 low int[]   $4 high int[] (its acks are those after `low`, up to `high`)
--   Per ack:    $5 partition_ids bigint[]   $6 hashes bytea[] (NULL for the whole partition)
WITH held AS MATERIALIZED (
\if :named
    SELECT d.* FROM (
        SELECT CASE WHEN cardinality(addresses) = rows_max
            THEN queen.named_deliveries(lease, ($5::bigint[])[low + 1:high], ($6::bytea[])[low + 1:high]) ELSE addresses END AS addresses
        FROM (SELECT *, ARRAY (SELECT ctid FROM queen.deliveries WHERE lease_id = lease LIMIT rows_max) AS addresses
              FROM unnest($1::uuid[], $2::bigint[], $3::int[], $4::int[]) AS u (lease, rows_max, low, high)
              OFFSET 0) u OFFSET 0) u,
        LATERAL (SELECT * FROM queen.deliveries WHERE ctid = ANY (u.addresses) OFFSET 0) d),
\else
    -- This form is cheaper for small leases. It returns nothing if they have more than $2 messages in total.
    SELECT * FROM queen.deliveries WHERE lease_id = ANY ($1)),
\endif
groups AS MATERIALIZED (
    SELECT g.id, g.name, q.* FROM queen.consumer_groups g, LATERAL (
        SELECT id AS queue_id, retry_limit, retry_delay, retry_backoff, retry_delay_max,
               dead_letter_queue OR dlq_after_max_retries AS dead_letters,
               max_concurrency > 0 OR max_concurrency_per_partition > 0 OR profile IS NOT NULL AS may_block
        FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
    WHERE g.id = ANY (ARRAY (SELECT group_id FROM held)) AND (NOT g.fenced OR queen.check_queue(g.queue_id)))
SELECT d.partition_id, d.group_id, d.log_offset, d.lease_id, d.due_at > statement_timestamp() AS is_live, d.failures,
       d.expiries::int, hash, g.name AS group_name, g.queue_id, g.retry_limit, g.retry_delay, g.retry_backoff, g.retry_delay_max,
       g.dead_letters, g.may_block OR d.is_final OR d.receives > 1 AS is_awaited
FROM held d JOIN groups g ON g.id = d.group_id LEFT JOIN LATERAL queen.hash_at(d.partition_id, d.log_offset) hash ON true
\if :named
\else
WHERE NOT EXISTS (SELECT FROM held OFFSET $2)
\endif
ORDER BY d.partition_id, d.log_offset
