-- Subscribes groups to the queues that do not exist yet, and says which subscriptions are new.
-- $1 tenants, $2 queues, $3 groups, $4 conflation settings, $5 modes, $6 start times
INSERT INTO queen.queue_subscriptions AS s
  (tenant, queue_name, group_name, mode, subscribed_at, conflation, seen_at, snapshot, snapshot_origin)
SELECT DISTINCT ON (tenant, queue_name, group_name)
  tenant, queue_name, group_name, mode, least(instant, clock_timestamp()), conflation, clock_timestamp(),
  pg_current_snapshot(), (SELECT queen.xid_origin())
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::boolean[], $5::text[], $6::timestamptz[])
  AS u (tenant, queue_name, group_name, conflation, mode, instant)
WHERE (SELECT 1 FROM queen.queues q WHERE q.tenant = u.tenant AND q.name = u.queue_name) IS NULL
ORDER BY tenant, queue_name, group_name, conflation NULLS LAST
ON CONFLICT (tenant, queue_name, group_name) DO UPDATE
SET conflation = coalesce(s.conflation, excluded.conflation), seen_at = excluded.seen_at
RETURNING tenant::text, queue_name, group_name, xmax = '0'
