-- Finds a queue on which a group is new, and another group that has finished messages which the queue still holds. In a queue with more
-- partitions than the sample, a group counts as soon as it has popped. Only a queue's 100 oldest groups are read.
--
-- $1 queue ids, $2 new group, $3 default group, $4 sample size, $5 least age in seconds or NULL, $6 test group
SELECT q.name, r.name FROM unnest($1::int[]) AS u (id),
LATERAL (SELECT name, ordered FROM queen.queues WHERE id = u.id
  AND (SELECT mode FROM queen.consumer_groups WHERE queue_id = u.id AND name = $2) IS NULL OFFSET 0) q,
LATERAL (SELECT * FROM (SELECT id, name, coalesce(registered_at, created_at) AS began_at FROM queen.consumer_groups
    WHERE queue_id + 0 = u.id AND mode IS NOT NULL AND name <> $6 OFFSET 0) known
  WHERE coalesce(date_part('epoch', statement_timestamp() - began_at) > $5, NOT q.ordered AND name = $3)
  ORDER BY began_at LIMIT 100) r,
LATERAL (SELECT count(*) > $4 OR bool_or(p.last_offset >= p.log_start AND greatest(c.net_position, c.committed) >= p.log_start
    AND c.total_consumed IS DISTINCT FROM 0) AS has_finished
  FROM (SELECT * FROM queen.log_partitions WHERE queue_id = u.id ORDER BY name LIMIT $4 + 1) p
    LEFT JOIN queen.position_of(r.id, p.id, p.log_start, p.last_offset, p.last_write_at) c ON true WHERE r.id IS NOT NULL) s
WHERE s.has_finished LIMIT 1
