-- Stores the results of censuses, and schedules the next ones. It skips queues that are deleted or write-protected for a tenant move. An
-- older result never replaces a newer one, unless the stored time is in the future because the clock was set back.
--
-- $1 jsonb     one `Census` for each queue
-- $2 text[]    in the same order, the rows of each queue for `queen.group_stats`, as JSON
-- $3 bigint[]  the unfinished partitions, which only a single queue can have
WITH counted AS MATERIALIZED (
  SELECT u.*, ($2::text[])[u.ordinality] AS groups, q.age FROM ROWS FROM (jsonb_to_recordset($1) AS (queue_id int, partitions bigint, appended bigint,
      evicted bigint, pending bigint, processing bigint, leases bigint, leased_partitions bigint, consumed bigint, dead_letters bigint,
      oldest_pending_at timestamptz, last_write_at timestamptz, at timestamptz,
      changes bigint, edits bigint, cost bigint, due_at timestamptz, basis text, horizon bigint, full_pass_at timestamptz, reuse_until timestamptz,
      rests_until timestamptz))
    WITH ORDINALITY u,
    LATERAL (SELECT greatest(date_part('epoch', u.at - created_at), 1) AS age FROM queen.queues WHERE id = u.queue_id AND NOT fenced LIMIT 1) q),
saved AS (
  INSERT INTO queen.stats AS s (queue_id, partitions, appended, evicted, pending, processing, leases, leased_partitions, consumed, dead_letters,
    oldest_pending_at, last_write_at, computed_at, recent_messages, recent_seconds)
  SELECT queue_id, partitions, appended, evicted, pending, processing, leases, leased_partitions, consumed, dead_letters, oldest_pending_at,
    last_write_at, at, appended * least(86400 / age, 1), least(age, 86400)
  FROM counted ORDER BY queue_id
  ON CONFLICT (queue_id) DO UPDATE SET (partitions, appended, evicted, pending, processing, leases, leased_partitions, consumed, dead_letters,
      oldest_pending_at, last_write_at, computed_at)
    = ROW (excluded.partitions, excluded.appended, excluded.evicted, excluded.pending, excluded.processing, excluded.leases,
      excluded.leased_partitions, excluded.consumed, excluded.dead_letters, excluded.oldest_pending_at, excluded.last_write_at,
      excluded.computed_at),
    -- Until a queue's size is measured again, it is scaled with the number of messages.
    (segments, retained_bytes, segment_messages) = (SELECT ceil(s.segments * scale), s.retained_bytes * scale, total
      FROM (SELECT excluded.appended - excluded.evicted AS total) t, LATERAL (SELECT total::float8 / greatest(s.segment_messages, 1) AS scale) f),
    (recent_messages, recent_seconds) = (
      SELECT greatest(s.recent_messages * kept, 1e-9) + greatest(excluded.appended - s.appended, 0), s.recent_seconds * kept + seconds
      FROM (SELECT greatest(date_part('epoch', excluded.computed_at - s.computed_at), 0) AS seconds) t,
        LATERAL (SELECT 86400 / (86400 + seconds) AS kept) f)
  WHERE s.computed_at <= excluded.computed_at OR s.computed_at > clock_timestamp()
  RETURNING queue_id),
-- The rows of `queen.stats` are locked first, and keep two censuses of a queue apart.
newer AS MATERIALIZED (SELECT * FROM counted WHERE queue_id = ANY (ARRAY (SELECT queue_id FROM saved))),
saved_groups AS (
  INSERT INTO queen.group_stats
  SELECT g.* FROM newer, jsonb_populate_recordset(NULL::queen.group_stats, newer.groups::jsonb) g,
    LATERAL (SELECT FROM queen.consumer_groups WHERE id = g.group_id FOR KEY SHARE SKIP LOCKED) alive
  ON CONFLICT (group_id) DO UPDATE SET (group_id, counted_at, cursors, lagging, ready, leased, waiting, limited, paused, stuck, retrying,
    full_partitions, lag, deliverable, running, paused_lag, leased_backlog, waiting_jobs, leases, holders, slow_batch, skipped, has_consumed,
    is_put_off, delivered_at, oldest_at, deliverable_at, waiting_at, waiting_job_at, released_at, oldest_job, oldest_paused, reusable,
    oldest_partitions, slowest_partitions) = ROW (excluded.*))
INSERT INTO queen.censuses AS m (queue_id, changes, edits, cost, due_at, counted_at, basis, horizon, unfinished, full_pass_at, reuse_until, rests_until)
SELECT queue_id, changes, edits, cost, due_at, at, basis, horizon, $3, full_pass_at, reuse_until, rests_until FROM newer ORDER BY queue_id
ON CONFLICT (queue_id) DO UPDATE SET (cost, counted_at, basis, horizon, unfinished, full_pass_at, rests_until)
  = (excluded.cost, excluded.counted_at, excluded.basis, excluded.horizon, excluded.unfinished, excluded.full_pass_at, excluded.rests_until),
  is_deferred = false,
  -- Release 0.8.0 also reuses counts of jobs, which this result has replaced.
  (reuse_after, reused_jobs) = (NULL, NULL),
  -- A change that was marked during the census keeps the queue due, and if it was an edit, it has ended the reuse.
  due_at = CASE WHEN m.changes = excluded.changes THEN excluded.due_at ELSE excluded.counted_at END,
  reuse_until = CASE WHEN m.edits = excluded.edits THEN excluded.reuse_until END
