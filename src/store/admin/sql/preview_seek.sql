-- Counts what a seek would change in some partitions.
-- $1 partition ids, $2 group id or NULL, $3 target time, $4 target offset
WITH lanes AS MATERIALIZED (
 SELECT p.id, p.log_start, p.last_offset, p.last_write_at FROM queen.log_partitions p WHERE p.id = ANY ($1)),
places AS (SELECT *, (SELECT * FROM queen.seek_target(id, log_start, last_offset, last_write_at, $3, $4)) AS committed FROM lanes OFFSET 0)
SELECT count(*) AS partitions, coalesce(sum(greatest(w.done - n.committed, 0) - d.later), 0)::bigint AS again,
  coalesce(sum(greatest(n.committed - w.done, 0) + d.earlier), 0)::bigint AS skipped,
  count(*) FILTER (WHERE c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp())
    + coalesce(sum(c.message_leases), 0)::bigint AS leases,
  coalesce(sum(greatest(n.committed - w.done, 0) + d.earlier) FILTER (WHERE c.committed IS NOT NULL), 0)::bigint AS unread,
  count(*) FILTER (WHERE c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp() AND n.committed <= w.done)
    + coalesce(sum((SELECT count(DISTINCT lease_id) FROM queen.deliveries WHERE c.message_leases > 0 AND partition_id = c.partition_id
      AND group_id = c.group_id AND log_offset > n.committed AND due_at > statement_timestamp())), 0)::bigint AS rewound_leases,
  coalesce(sum((SELECT count(*) FROM queen.dead_letters WHERE partition_id = n.id AND log_offset > least(n.committed, w.done)
    AND (group_name = (SELECT name FROM queen.consumer_groups WHERE id = $2)) IS TRUE)), 0)::bigint AS letters
FROM places n LEFT JOIN queen.position_of($2, n.id, n.log_start, n.last_offset, n.last_write_at) c ON true
CROSS JOIN LATERAL (SELECT greatest(coalesce(c.committed, -1), c.handed_out, n.log_start - 1) AS done) w
CROSS JOIN LATERAL (SELECT count(*) FILTER (WHERE d.log_offset > n.committed) AS later,
  count(*) FILTER (WHERE d.log_offset <= n.committed) AS earlier FROM
  queen.unfinished_messages(c.partition_id, c.group_id, greatest(c.committed, n.log_start - 1), c.handed_out)
  d) d
