-- Creates a consumer group on each queue, or stores the settings that an existing one still lacks.
--
--   $1 queue_ids int[]     $2 name text     $3 mode text     $4 subscribed_at timestamptz
--   $5 conflation boolean (NULL leaves it open)              $6 filter text
WITH kept AS MATERIALIZED (SELECT id FROM queen.queues WHERE id = ANY($1) ORDER BY id FOR KEY SHARE),
unregistered AS MATERIALIZED (
  SELECT queue_id, id FROM queen.consumer_groups WHERE id = ANY (ARRAY (
    SELECT (SELECT id FROM queen.consumer_groups WHERE queue_id = k.id AND name = $2::text) FROM kept k))
  ORDER BY id + 0 FOR NO KEY UPDATE),
seen AS MATERIALIZED (
  SELECT CASE WHEN $3::text = 'new' THEN queen.registration_snapshot($1) ELSE pg_current_snapshot() END AS snapshot)
INSERT INTO queen.consumer_groups AS g
  (id, queue_id, name, mode, snapshot, subscribed_at, registered_at, conflation, conflation_open, filter)
OVERRIDING SYSTEM VALUE
-- An existing group supplies its id, because generating a new one would waste a sequence value.
SELECT coalesce(max(id), nextval('queen.consumer_groups_id_seq')), queue_id, $2, $3,
  (SELECT snapshot FROM seen), (SELECT least($4::timestamptz, clock_timestamp()) FROM seen), clock_timestamp(),
  coalesce($5::boolean, false), $5 IS NULL,
  -- A pop by label can reach the default group of an SQS queue.
  CASE WHEN $6::text IS NULL OR $2 <> '__QUEUE_MODE__' OR (SELECT profile IS NULL FROM queen.queues WHERE id = u.queue_id) THEN $6 END
FROM (SELECT id, NULL::int FROM kept UNION ALL SELECT queue_id, id FROM unregistered) AS u (queue_id, id)
GROUP BY queue_id ORDER BY queue_id
ON CONFLICT (queue_id, name) DO UPDATE SET mode = coalesce(g.mode, excluded.mode),
  subscribed_at = CASE WHEN g.mode IS NULL THEN excluded.subscribed_at ELSE g.subscribed_at END,
  snapshot = CASE WHEN g.mode IS NULL THEN excluded.snapshot ELSE g.snapshot END,
  snapshot_origin = CASE WHEN g.mode IS NULL THEN excluded.snapshot_origin ELSE g.snapshot_origin END,
  registered_at = CASE WHEN g.mode IS NULL THEN excluded.registered_at ELSE g.registered_at END,
  conflation = CASE WHEN (g.mode IS NULL OR g.conflation_open) AND g.filter IS NULL THEN excluded.conflation ELSE g.conflation END,
  conflation_open = (g.mode IS NULL OR g.conflation_open) AND g.filter IS NULL AND excluded.conflation_open,
  filter = coalesce(g.filter, CASE WHEN g.mode IS NULL OR g.filter_open AND NOT g.conflation THEN excluded.filter END),
  filter_open = false
RETURNING queue_id, id, true AS registered, conflation, conflation_open, filter, queen.filter_key(filter), filter_open,
  seeks IS NULL AS uses_start,
  (SELECT ARRAY[q.tenant::text, q.name] FROM queen.queues q
   WHERE q.id = g.queue_id AND g.registered_at >= statement_timestamp()) AS created_on
