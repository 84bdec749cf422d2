-- Extends live leases on ordered queues, and never shortens one. Returns a row per lease: its partitions, the number of
-- cursors extended, their earliest expiry, and whether any was skipped because it was locked or had just changed.
--
--   $1 lease_ids uuid[] (distinct)
--   $2 seconds float8[] (may be NULL)                $3 renews boolean[] (for at least the lease's own duration, unless that was just done)
--   $4 partition_ids bigint[] (NULL for a lease on several partitions)
--   $5 restarts boolean[] (the lease counts as beginning now, because a renewal repeats the time from beginning to end)
WITH u AS MATERIALIZED (
  SELECT * FROM unnest($1::uuid[], $2::float8[], $3::boolean[], $4::bigint[], $5::boolean[])
    AS u (lease_id, seconds, renews, partition_id, restarts)),
-- A lease's list of partitions must be kept before its cursors are extended; `Store::purge_leases` explains the hour. An application
-- that calls `queen.ack` can have the list locked, and then the whole lease is skipped.
lists AS MATERIALIZED (
  SELECT u.*, l.partition_ids, l.place, l.expires_at > clock_timestamp() + make_interval(secs => greatest(u.seconds, 3540)) AS is_kept
  FROM u, LATERAL (SELECT ctid AS place, * FROM queen.leases WHERE u.partition_id IS NULL AND id = u.lease_id OFFSET 0) l),
prolonged AS (
  UPDATE queen.leases l SET expires_at = clock_timestamp() + make_interval(secs => greatest(u.seconds + 60, 3600))
  FROM lists u, LATERAL (SELECT ctid AS place FROM queen.leases WHERE NOT u.is_kept AND ctid = u.place FOR NO KEY UPDATE SKIP LOCKED) free
  WHERE l.ctid = free.place RETURNING l.id),
covered AS MATERIALIZED (
  SELECT *, queen.leased_group(partition_id, lease_id) AS group_id
  FROM (SELECT *, true AS is_kept FROM u WHERE partition_id IS NOT NULL
    UNION SELECT lease_id, seconds, renews, unnest(partition_ids), restarts, is_kept OR lease_id = ANY (ARRAY (TABLE prolonged)) FROM lists) u),
live AS MATERIALIZED (
  SELECT u.*, c.place, c.version FROM covered u
  CROSS JOIN LATERAL (SELECT ctid AS place, xmin AS version, lease_acquired_at, lease_expires_at FROM queen.log_consumers
    WHERE partition_id = u.partition_id AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1) c
  WHERE c.lease_expires_at > clock_timestamp()
    AND (u.seconds IS NOT NULL OR c.lease_acquired_at NOT BETWEEN now() - interval '100 milliseconds' AND clock_timestamp())
    AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = u.group_id)),
held AS MATERIALIZED (
  SELECT l.* FROM live l CROSS JOIN LATERAL (SELECT FROM queen.log_consumers
    WHERE l.is_kept AND ctid = l.place AND xmin = l.version AND lease_expires_at > clock_timestamp() FOR NO KEY UPDATE SKIP LOCKED) c),
-- A lease that is dated in the future is first moved back, so that the repair of a wrong clock cannot shorten it later.
extended AS (
  UPDATE queen.log_consumers c
  SET lease_acquired_at = least(CASE WHEN NOT h.restarts THEN c.lease_acquired_at END, clock_timestamp()),
    lease_expires_at = greatest(
      c.lease_expires_at - make_interval(secs => greatest(date_part('epoch', c.lease_acquired_at - clock_timestamp()), 0)),
      clock_timestamp() + make_interval(secs => h.seconds),
      clock_timestamp() + CASE WHEN h.renews THEN c.lease_expires_at - c.lease_acquired_at END)
  FROM held h WHERE c.ctid = h.place RETURNING h.lease_id, c.lease_expires_at)
SELECT lease_id, array_remove(array_agg(partition_id), NULL), count(expires_at), min(expires_at), count(is_live) > count(expires_at)
FROM (SELECT lease_id, partition_id, NULL::boolean AS is_live, NULL::timestamptz AS expires_at FROM covered
  UNION ALL SELECT lease_id, NULL, true, NULL FROM live
  UNION ALL SELECT lease_id, NULL, NULL, lease_expires_at FROM extended) steps
GROUP BY lease_id
