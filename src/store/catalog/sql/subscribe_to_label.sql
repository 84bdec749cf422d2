-- Subscribes a group to future queues with a given `namespace` or `task` option, and returns the stored settings.
--
-- The subscription expires after ten minutes without a pop, so that an abandoned group does not block retention on new queues. Renewing an
-- expired subscription adds the group to the queues that it missed.
-- $1 tenant, $2 namespace, $3 task, $4 group, $5 mode, $6 start time, $7 conflation
WITH caught_up AS (
  INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, registered_at, conflation, filter_open)
  SELECT q.id, s.group_name, s.mode,
    CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at
      WHEN q.created_at > clock_timestamp() THEN least(s.seen_at, clock_timestamp()) - interval '1 minute'
      ELSE q.created_at - interval '1 minute' END,
    clock_timestamp(), s.conflation, true
  FROM queen.label_subscriptions s CROSS JOIN LATERAL (
    SELECT id, created_at FROM queen.queues WHERE id = ANY (CASE WHEN $2 = ''
        THEN ARRAY (SELECT id FROM queen.queues WHERE queen.index_key(tenant) = $1 AND queen.index_key(task) = $3)
        ELSE ARRAY (SELECT id FROM queen.queues WHERE queen.index_key(tenant) = $1 AND queen.index_key(namespace) = $2) END)
      AND s.task IN ('', task) AND created_at > s.seen_at ORDER BY id + 0 FOR KEY SHARE) q
  WHERE s.tenant = $1 AND s.namespace = $2 AND s.task = $3 AND s.group_name = $4
    AND (SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id = q.id AND g.name = s.group_name) IS NULL
  ON CONFLICT (queue_id, name) DO NOTHING)
INSERT INTO queen.label_subscriptions
  (tenant, namespace, task, group_name, mode, subscribed_at, conflation, seen_at, snapshot, snapshot_origin)
VALUES ($1, $2, $3, $4, $5, least($6, clock_timestamp()), $7, clock_timestamp(), pg_current_snapshot(), queen.xid_origin())
ON CONFLICT (tenant, namespace, task, group_name) DO UPDATE SET seen_at = excluded.seen_at
RETURNING mode, subscribed_at, conflation
