-- Describes the first reason why the imported rows cannot be given to the tenant, or returns NULL.
-- $1 the import's temporary tenant, $2 the real tenant, $3 the new name of a single imported queue
SELECT coalesce(
  -- A lock's version is its fencing token, so two versions of a lock have different holders.
  (SELECT format('the key %s in the namespace %s already exists with other content',
      to_json(n.key), to_json(n.ns))
    FROM queen.kv n, LATERAL (SELECT * FROM queen.kv WHERE tenant = $2 AND ns = n.ns AND key = n.key OFFSET 0) o
    WHERE n.tenant = $1 AND coalesce(o.expires_at > now(), true) AND coalesce(n.expires_at > now(), true)
      AND (o.value <> n.value OR (o.expires_at IS NULL) <> (n.expires_at IS NULL)
        OR n.ns = 'queen-locks' AND o.version <> n.version) LIMIT 1),
  (SELECT format('the stream query %s already exists with state or with another configuration', to_json(o.name))
    FROM queen.stream_queries n, LATERAL (SELECT * FROM queen.stream_queries WHERE tenant = $2 AND name = n.name OFFSET 0) o
    WHERE n.tenant = $1 AND (o.config_hash <> n.config_hash
      OR (SELECT 1 FROM queen.stream_shards WHERE queen.index_key(state_id) = o.state_id
        ORDER BY queen.index_key(wire_id) LIMIT 1) IS NOT NULL) LIMIT 1),
  -- Renaming the queue could make the keys of these timers collide.
  (SELECT 'the file is the export of one queue, but has timers of several' FROM queen.timers
  WHERE tenant = $1 AND $3 IS NOT NULL HAVING min(queue) <> max(queue)),
  -- Huge offsets could overflow the statements that sum offsets over all tenants.
  (SELECT 'the offsets in the file are too large' FROM (SELECT id FROM queen.queues WHERE tenant = $1 OFFSET 0) q,
    LATERAL (SELECT id, log_start, coalesce(initial_offset, 0) AS base FROM queen.log_partitions WHERE queue_id = q.id OFFSET 0) p,
    LATERAL (SELECT sum(greatest(committed - p.base, abs(coalesce(total_consumed, committed)))) AS total
      FROM queen.log_consumers WHERE partition_id = p.id) c
  HAVING sum(p.log_start - p.base + coalesce(c.total, 0)) > 1e15))
