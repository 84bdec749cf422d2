-- Finishes ranges of messages that a pop has just leased on an unordered queue, and that its group's filter leaves out.
-- Returns a row for each range whose filter is current, and whether all of the range was finished. `coalesce` keeps the
-- planner on the index by offset.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]           $3 lease_ids uuid[]          $4 filter_keys bigint[]
--   $5 first bigint[]             $6 last bigint[]
WITH current AS MATERIALIZED (
  SELECT u.ord, u.lease_id, u.last - u.first + 1 AS messages,
    ARRAY (SELECT ctid FROM queen.deliveries d
      WHERE d.partition_id = u.partition_id AND d.group_id = u.group_id AND d.log_offset BETWEEN u.first AND u.last
        AND coalesce(d.lease_id = u.lease_id, false)) AS addresses
  FROM (
    SELECT unnest($1::bigint[]), unnest($2::int[]), unnest($3::uuid[]), unnest($4::bigint[]), unnest($5::bigint[]),
      unnest($6::bigint[]), generate_series(1, cardinality($1))
  ) AS u (partition_id, group_id, lease_id, filter_key, first, last, ord)
  WHERE ((u.group_id, u.filter_key) IN (SELECT id, queen.filter_key(filter) FROM queen.consumer_groups
    WHERE id = ANY ($2) AND (NOT fenced OR queen.check_queue(queue_id)) AND set_config('lock_timeout', '100ms', true) <> '')) IS TRUE),
finished AS (
  DELETE FROM queen.deliveries d USING (SELECT ord, lease_id, unnest(addresses) AS address FROM current) r
  WHERE d.ctid = r.address AND coalesce(d.lease_id = r.lease_id, false)
  RETURNING r.ord)
SELECT ord, sum(messages) = 0 AS is_finished
FROM (SELECT ord, messages FROM current UNION ALL SELECT ord, -1 FROM finished) results GROUP BY ord
