-- Says which background tasks have work. Timers and retention are reported ahead of their time, so that their tasks can be punctual.
SELECT (SELECT true FROM queen.staged_messages WHERE id > 0 ORDER BY id DESC LIMIT 1) IS NOT NULL
  OR (SELECT true FROM queen.staged_acks WHERE writer > '0'::xid8 ORDER BY writer DESC LIMIT 1) IS NOT NULL
  OR (SELECT true FROM queen.staged_letters ORDER BY id DESC LIMIT 1) IS NOT NULL AS has_staged_rows,
(SELECT true FROM queen.timers WHERE fire_at <= now() + interval '2 seconds' ORDER BY fire_at DESC LIMIT 1) IS NOT NULL
  OR (SELECT true FROM queen.staged_timers WHERE writer > '0'::xid8 ORDER BY writer DESC LIMIT 1) IS NOT NULL AS has_timers,
(SELECT true FROM queen.kv WHERE expires_at <= now() ORDER BY expires_at DESC LIMIT 1) IS NOT NULL AS has_expired_keys,
(SELECT min(max_stored_bytes) FROM queen.queues WHERE max_stored_bytes > 0) IS NOT NULL AS has_size_limits,
(SELECT letters OR groups FROM queen.expiry_in_use()) AS has_expiry_options,
(SELECT true FROM queen.erasures WHERE phase IN ('sources', 'log', 'message') ORDER BY phase LIMIT 1) IS NOT NULL AS has_erasures,
EXISTS (SELECT FROM unnest('{0,1}'::smallint[]) AS k (kind), LATERAL (SELECT FROM queen.retention_queues
    WHERE kind = k.kind AND check_at <= now() + interval '1 second' ORDER BY check_at DESC LIMIT 1) due)
  OR (SELECT true FROM queen.retention_rechecks WHERE queued_at > '-infinity' ORDER BY queued_at LIMIT 1) IS NOT NULL
  OR (SELECT true FROM queen.removals ORDER BY id LIMIT 1) IS NOT NULL
  OR EXISTS (SELECT FROM queen.loop_leases WHERE name = 'age_lists' AND (walk_after IS NOT NULL OR walked_at IS NULL))
  AS has_retention_work,
(SELECT count(*) FROM queen.brokers WHERE last_seen > clock_timestamp() - interval '10 seconds') AS brokers
