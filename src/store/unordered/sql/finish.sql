-- The fast path of acks on unordered queues: deletes ranges of deliveries. A range is deleted only if all of it is under
-- the given lease. Returns a row for each deleted range. `coalesce` keeps the planner on the index by offset.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]           $3 lease_ids uuid[]
--   $4 after bigint[]             $5 last bigint[]             $6 lock_timeout text
--   $7 may_have_expired boolean
WITH ranges AS MATERIALIZED (
    SELECT u.ord, u.lease_id, u.last - u.after AS messages,
           ARRAY (SELECT ctid FROM queen.deliveries d
                  WHERE d.partition_id = u.partition_id AND d.group_id = u.group_id AND d.log_offset > u.after AND d.log_offset <= u.last
                      AND coalesce(d.lease_id = u.lease_id AND (d.due_at > statement_timestamp() OR $7), false)) AS addresses
    FROM (SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::uuid[]), unnest($4::bigint[]), unnest($5::bigint[]),
                 generate_series(1, cardinality($1))) AS u (partition_id, group_id, lease_id, after, last, ord)
    WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
                                   WHERE id = ANY ($2) AND NOT fenced AND set_config('lock_timeout', $6, true) <> ''))),
finished AS (
    DELETE FROM queen.deliveries d
    USING (SELECT ord, lease_id, messages, unnest(addresses) AS address FROM ranges WHERE cardinality(addresses) = messages) r
    WHERE d.ctid = r.address AND coalesce(d.lease_id = r.lease_id, false)
    RETURNING r.ord, r.messages)
SELECT ord FROM finished GROUP BY ord, messages HAVING count(*) = messages
