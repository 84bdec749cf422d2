-- Locks deliveries that are still under the given live lease, and returns a row for each of them. Its address is NULL if
-- another transaction has locked or just changed the delivery.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]           $3 offsets bigint[]          $4 lease_ids uuid[]
--   $5 lock_timeout text (for the rest of the transaction; NULL keeps the current one)
SELECT u.*, l.ctid::text AS address
FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::uuid[]) AS u (partition_id, group_id, log_offset, lease_id)
CROSS JOIN LATERAL (
    SELECT ctid, xmin FROM queen.deliveries d
    WHERE d.partition_id = u.partition_id AND d.group_id = u.group_id AND d.log_offset = u.log_offset
        AND coalesce(d.lease_id = u.lease_id AND d.due_at > statement_timestamp(), false) LIMIT 1) d
LEFT JOIN LATERAL (SELECT ctid FROM queen.deliveries WHERE ctid = d.ctid AND xmin = d.xmin FOR UPDATE SKIP LOCKED) l ON true
WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups WHERE id = ANY ($2) AND (NOT fenced OR queen.check_queue(queue_id))
    AND ($5::text IS NULL OR set_config('lock_timeout', $5, true) <> '')))
