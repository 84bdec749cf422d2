-- Takes the group that has been idle longest. Setting `checked_at` keeps other brokers away from it for a while.
--
-- A group is first taken after half of its time, to look for leases. Otherwise a consumer that has worked on one batch for the whole
-- time could lose its group between the ack and the next pop.
--
--   $1 default_group text
WITH idle AS MATERIALIZED (
  SELECT g.*, u.used_at, u.checked_at > u.used_at AS is_due FROM queen.group_uses u, queen.expiring_group(u.group_id, u.expiry_seconds) g
  WHERE g.name <> $1 AND u.used_at < now() - make_interval(secs => u.expiry_seconds / 2 + 2)
    AND (u.checked_at <= u.used_at
      OR u.used_at < g.idle_before AND u.checked_at < now() - make_interval(secs => least(u.expiry_seconds / 2 + 1, 3600)))
  ORDER BY u.used_at, u.group_id LIMIT 1 FOR UPDATE OF u SKIP LOCKED)
UPDATE queen.group_uses u SET checked_at = now() FROM idle i WHERE u.group_id = ANY (ARRAY[i.id]) RETURNING i.*
