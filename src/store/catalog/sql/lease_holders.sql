-- Returns a row for each lease and consumer group that holds it: the lease, the tenant, and the names of the queue and the group.
-- It finds the groups as `extend_cursors.sql` and `extend_deliveries.sql` do.
--
--   $1 lease_ids uuid[] (distinct)
--   $2 partition_ids bigint[] (NULL for a lease on several partitions)
--   $3 is_unordered boolean[]
SELECT u.lease_id, q.tenant, q.name, g.name
FROM unnest($1::uuid[], $2::bigint[], $3::boolean[]) AS u (lease_id, partition_id, is_unordered)
CROSS JOIN LATERAL (
  SELECT queen.leased_group(u.partition_id, u.lease_id) AS group_id
  UNION SELECT queen.leased_group(unnest(partition_ids), u.lease_id) FROM queen.leases
    WHERE u.partition_id IS NULL AND NOT u.is_unordered AND id = u.lease_id
  UNION SELECT group_id FROM queen.deliveries WHERE u.is_unordered AND lease_id = u.lease_id) h
CROSS JOIN LATERAL (SELECT queue_id, name FROM queen.consumer_groups WHERE id = h.group_id LIMIT 1) g
CROSS JOIN LATERAL (SELECT tenant, name FROM queen.queues WHERE id = g.queue_id LIMIT 1) q
