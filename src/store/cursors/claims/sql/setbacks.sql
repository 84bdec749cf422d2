-- Reads the failures and expired leases of messages that were just leased again. It takes no lock.
--
--   $1 partition_ids bigint[]     $2 group_ids int[]     $3 first bigint[]     $4 last bigint[]     $5 is_unordered boolean[]
SELECT asked.ord, found.*
FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::bigint[], $5::boolean[]) WITH ORDINALITY
    AS asked (partition_id, group_id, first, last, is_unordered, ord),
  LATERAL (
    (SELECT asked.first, batch_retry_count, expired_ends FROM queen.log_consumers
      WHERE NOT asked.is_unordered AND partition_id = asked.partition_id AND group_id BETWEEN asked.group_id AND asked.group_id
      ORDER BY group_id DESC LIMIT 1)
    UNION ALL
    (SELECT log_offset, failures, NULL FROM queen.deliveries
      WHERE asked.is_unordered AND partition_id = asked.partition_id AND group_id = asked.group_id
        AND log_offset BETWEEN asked.first AND asked.last AND failures > 0 OFFSET 0)) found
