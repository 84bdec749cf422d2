-- Returns a message about the first limit that the tenant exceeds, or no row. A limit that none of the file's record types counts against
-- is skipped. So is one that the file itself sets: brokers stop a tenant slightly above its limits, and operators lower limits, so a valid
-- backup can exceed them.
-- $1 the import's temporary tenant, $2 the real tenant, $3 and $4 the default limits on queues and stored bytes, $5 record types
SELECT format('the tenant would have %s %s, but its limit is %s', used, what, most)
FROM (SELECT) t LEFT JOIN queen.tenant_limits l ON l.tenant = $2 LEFT JOIN queen.kv_quota k ON k.tenant = $2
  LEFT JOIN queen.tenant_limits fl ON fl.tenant = $1 LEFT JOIN queen.kv_quota fk ON fk.tenant = $1,
  LATERAL (VALUES
    ('queues', '{queue, timer, staged}'::text[], fl.queues, coalesce(l.queues, CASE WHEN l.tenant IS NULL THEN fl.queues END, $3)),
    ('stored bytes', '{message, staged, streamState}', fl.stored_bytes,
      coalesce(l.stored_bytes, CASE WHEN l.tenant IS NULL THEN fl.stored_bytes END, $4)),
    ('keys', '{key}', fk.max_rows, k.max_rows), ('bytes of keys', '{key}', fk.max_bytes, k.max_bytes),
    ('timers', '{timer, staged}', fk.max_timers, k.max_timers),
    ('seconds until its last timer', '{timer, staged}', fk.max_horizon_seconds, k.max_horizon_seconds),
    ('stream queries', '{streamQuery}', fk.max_queries, k.max_queries)) AS m (what, kinds, in_file, most),
  LATERAL (SELECT CASE WHEN most IS NULL OR most = in_file OR NOT kinds && $5::text[] THEN NULL
    WHEN what = 'queues' THEN (SELECT count(*) FROM (SELECT name FROM queen.queues WHERE tenant = $2
      UNION SELECT queue FROM queen.timers WHERE tenant = $2 UNION SELECT queue FROM queen.staged_messages WHERE tenant = $2
      UNION SELECT queue FROM queen.staged_timers WHERE tenant = $2 AND deliver_at IS NOT NULL) names)
    WHEN what = 'stored bytes' THEN (SELECT coalesce(sum(s.bytes), 0)::bigint FROM queen.queues q,
        LATERAL (SELECT id FROM queen.log_partitions WHERE queue_id = q.id OFFSET 0) p,
        LATERAL (SELECT queen.stored_bytes(sum(octet_length(frames)), count(*), least(count(*), 1)) AS bytes
          FROM queen.log_segments WHERE partition_id = p.id) s WHERE q.tenant = $2)
      + (SELECT coalesce(sum(s.bytes), 0)::bigint FROM queen.stream_queries q,
        LATERAL (SELECT sum(bytes) AS bytes FROM queen.stream_shards WHERE queen.index_key(state_id) = q.state_id) s WHERE q.tenant = $2)
      + (SELECT coalesce(sum(octet_length(payload)), 0) FROM queen.staged_messages WHERE tenant = $2)
    WHEN what = 'keys' THEN (SELECT count(*) FROM queen.kv WHERE tenant = $2 AND coalesce(expires_at > now(), true))
    WHEN what = 'bytes of keys'
      THEN (SELECT sum(octet_length(value)) FROM queen.kv WHERE tenant = $2 AND coalesce(expires_at > now(), true))
    WHEN what = 'timers' THEN (SELECT count(*) FROM (SELECT queue, key FROM queen.timers WHERE tenant = $2
      UNION SELECT queue, key FROM queen.staged_timers WHERE tenant = $2 AND deliver_at IS NOT NULL) names)
    WHEN what = 'stream queries' THEN (SELECT count(*) FROM queen.stream_queries WHERE tenant = $2)
    ELSE extract(epoch FROM greatest((SELECT max(deliver_at) FROM queen.timers WHERE tenant = $2 AND repeat IS NULL),
      (SELECT max(deliver_at) FROM queen.staged_timers WHERE tenant = $2)) - clock_timestamp())::bigint
    END AS used OFFSET 0) u
WHERE used > most LIMIT 1
