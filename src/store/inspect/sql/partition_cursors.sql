-- Returns the position of every group in each partition, with the ranges of its unfinished messages.
--
-- $1 partition_ids bigint[], $2 offsets bigint[] or NULL for all, $3 ranges_max bigint
SELECT c.partition_id, g.name, c.committed, greatest(c.committed, c.handed_out, l.batch_end) AS delivered, l.lease_expires_at, r.*
FROM unnest($1::bigint[]) AS u (id) JOIN queen.log_partitions p ON p.id = ANY (ARRAY[u.id])
CROSS JOIN queen.positions(p.queue_id, p.id, p.log_start, p.last_offset, p.last_write_at, false) c
CROSS JOIN LATERAL (SELECT * FROM queen.consumer_groups g WHERE g.id = c.group_id LIMIT 1) g
LEFT JOIN LATERAL (SELECT c.batch_end, c.lease_expires_at WHERE c.leased_until IS NOT NULL OFFSET 0) l ON true
CROSS JOIN LATERAL (
  SELECT coalesce(array_agg(first ORDER BY first), '{}') AS firsts, coalesce(array_agg(last ORDER BY first), '{}') AS lasts,
    coalesce(array_agg(leased_until ORDER BY first), '{}') AS expiries
  FROM (SELECT min(log_offset) AS first, max(log_offset) AS last, leased_until
        FROM (SELECT *, log_offset - row_number() OVER (PARTITION BY leased_until ORDER BY log_offset) AS run
              FROM (SELECT * FROM queen.unfinished_messages(c.partition_id, c.group_id, greatest(c.committed, p.log_start - 1), c.handed_out)
                WHERE $2::bigint[] IS NULL UNION ALL
                SELECT d.* FROM (SELECT DISTINCT unnest($2) WHERE c.handed_out IS NOT NULL) asked (at), LATERAL (
                  SELECT * FROM queen.unfinished_messages(c.partition_id, c.group_id, greatest(c.committed, p.log_start - 1), c.handed_out)
                  WHERE log_offset = asked.at OFFSET 0) d) d) d
        GROUP BY leased_until, run
        UNION ALL SELECT c.committed + 1, l.batch_end, l.lease_expires_at WHERE l.batch_end > c.committed
        ORDER BY first DESC LIMIT $3) r) r
ORDER BY c.partition_id, g.name
