-- Returns the columns of `GroupTotals` for the groups that have a position.
--
-- $1 int[]   the queues whose stored results are used
-- $2 text[]  the results of other queues, as JSON
SELECT s.group_id, g.name AS group_name, q.name AS queue_name, g.queue_id, q.tenant, r.at, states.*, s.cursors, s.lagging, s.stuck,
  s.retrying, s.delivered_at, s.running, CASE WHEN q.ordered THEN 0 ELSE s.slow_batch END AS slow_batch, s.holders, s.leases,
  s.leased_backlog, s.full_partitions, s.paused AS paused_partitions, s.paused_lag, s.waiting_jobs, s.lag, s.has_consumed,
  q.profile IS NOT NULL AS is_sqs, q.profile IS NOT NULL AND q.max_concurrency > 0 AND s.is_put_off AS is_put_off,
  q.paused_at IS NOT NULL AS is_paused, g.name = ANY (q.paused_groups) AS is_group_paused, q.ordered AS is_ordered,
  q.max_concurrency, q.max_messages_per_second, q.max_concurrency_per_partition > 0 OR q.max_rate_per_partition > 0 AS limits_partitions,
  greatest(q.delayed_processing, q.window_buffer, 0) AS delay_seconds, g.mode, g.subscribed_at, g.registered_at, g.conflation,
  g.filter,
  (SELECT refilled_at > statement_timestamp() - interval '1 minute' FROM queen.group_allowances
   WHERE group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) IS TRUE AS has_used_limit,
  s.waiting_at IS NOT NULL AND EXISTS (SELECT FROM queen.label_pops(q, g.name)) AS pops_by_label,
  least(queen.retention_period(q), queen.max_wait_period(q)) AS expiry_seconds, queen.completed_period(q) AS completed_seconds,
  q.max_wait_time_seconds BETWEEN 1 AND coalesce(queen.retention_period(q), 'infinity') AS is_max_wait,
  queen.whole_seconds(r.at, statement_timestamp()) AS age_seconds, queen.whole_seconds(s.oldest_at, r.at) AS lag_seconds,
  queen.whole_seconds(s.waiting_at, r.at) AS waiting_seconds, queen.whole_seconds(s.deliverable_at, r.at) AS deliverable_seconds,
  queen.whole_seconds(s.waiting_job_at, r.at) AS waiting_job_seconds, queen.whole_seconds(s.released_at, r.at) AS released_seconds,
  s.oldest_job || jsonb_build_object('seconds', queen.whole_seconds((s.oldest_job ->> 'began_at')::timestamptz, r.at)) AS oldest_job,
  s.oldest_paused || jsonb_build_object('seconds', queen.whole_seconds((s.oldest_paused ->> 'began_at')::timestamptz, r.at)) AS oldest_paused
FROM (
  SELECT s.* FROM unnest($1::int[]) AS u (id),
    LATERAL (SELECT id FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[u.id]) ORDER BY g.queue_id, g.name OFFSET 0) g,
    LATERAL (SELECT s AS result, v.at FROM queen.group_stats s, queen.valid_at(u.id, s.counted_at) v WHERE group_id = g.id OFFSET 0) s
  UNION ALL
  SELECT s, s.counted_at FROM unnest($2::text[]) AS u (groups), jsonb_populate_recordset(NULL::queen.group_stats, u.groups::jsonb) s) r
CROSS JOIN LATERAL (SELECT (r.result).*) s
CROSS JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE id = s.group_id OFFSET 0) g
CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q
CROSS JOIN queen.group_states(q, g, r.result) states
WHERE s.cursors > 0 ORDER BY g.name, q.name
