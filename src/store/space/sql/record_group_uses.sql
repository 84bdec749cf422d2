-- Marks groups as used. To save writes, `used_at` may lag by 1% of the expiry time. It is never before the last reading of the clock,
-- which may be behind for a moment.
--
--   $1 group_ids int[]   $2 broker uuid, if these are all its waiting groups   $3 is_serving boolean
WITH me AS (
  UPDATE queen.brokers SET uses_reported_at = now(),
    serving_since = CASE WHEN $3 AND uses_reported_at BETWEEN now() - interval '10 seconds' AND now() THEN serving_since ELSE now() END
  WHERE id = $2)
INSERT INTO queen.group_uses (group_id, expiry_seconds, used_at)
SELECT g.id, q.seconds, greatest(now(), (SELECT seen_at FROM queen.clock WHERE one))
FROM queen.consumer_groups g, LATERAL (SELECT group_expiry_seconds AS seconds FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
WHERE g.id = ANY ($1::int[]) AND q.seconds > 0 AND (
  SELECT used_at BETWEEN now() - make_interval(secs => q.seconds * 0.01) AND clock_timestamp() FROM queen.group_uses WHERE group_id = g.id) IS NOT TRUE
ORDER BY g.id ON CONFLICT (group_id) DO UPDATE SET used_at = excluded.used_at, expiry_seconds = excluded.expiry_seconds
