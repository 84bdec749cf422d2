-- Lists the due queues on one side of a cost. The unchanged ones come last, so that thousands of idle queues cannot delay a busy one. Queues
-- that are write-protected for a tenant move are left out, because the data of an unfinished import has not been validated yet.
--
-- $1 cost bigint, $2 is_above boolean
SELECT due.*, costlier.* FROM (
  SELECT coalesce(array_agg(queue_id ORDER BY is_unchanged, due_at, queue_id), '{}') AS ids,
    coalesce(array_agg(cost ORDER BY is_unchanged, due_at, queue_id), '{}') AS costs
  FROM (SELECT queue_id, cost, due_at, (due_at = full_pass_at) IS TRUE AS is_unchanged FROM queen.censuses m
    WHERE due_at <= now() AND (cost > $1::bigint) = $2 AND (now() BETWEEN counted_at AND rests_until) IS NOT TRUE
      AND (SELECT NOT fenced FROM queen.queues WHERE id = m.queue_id) ORDER BY due_at LIMIT 20000) d) due,
  (SELECT count(*) > 0, max(counted_at) FROM queen.censuses WHERE due_at > '-infinity' AND cost > $1) costlier
