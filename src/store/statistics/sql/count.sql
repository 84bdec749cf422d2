-- Counts the backlog of each queue and of its groups. Partitions, cursors and deliveries give every count. Ages need segments, which are read
-- only for a sample of each group's partitions in each state, so an age is a lower bound if a state has more than 100.
--
-- $1 jsonb     the queues: each has `queue_id`, `partitions`, `appended`, `is_incremental`, `finished`, and its part of $2 from `first` to `last`
-- $2 bigint[]  the candidate partitions. With `joins`, all partitions of the queue are candidates
-- $3 int       the number of deliveries from which a message is stuck
-- $4 bool      whether a costly count of dead letters may be reused
-- $5 int       returns the unfinished partitions only if there are at most this many
-- $6 bigint    the number of dead letters from which their count is costly, or NULL to leave them uncounted
SELECT q.id AS queue_id, statement_timestamp() AS at, m.reuse_until, result.*,
  CASE WHEN $6::bigint IS NULL THEN 0 ELSE coalesce(
    (SELECT s.dead_letters + (SELECT count(*) FROM (SELECT FROM queen.dead_letters d
       WHERE d.queue_id = s.queue_id AND d.failed_at > s.computed_at AND d.failed_at <= statement_timestamp() ORDER BY d.failed_at) newer)
     FROM queen.stats s WHERE s.queue_id = q.id AND m.reuse_until IS NOT NULL AND s.dead_letters - $6 >= 0),
    (SELECT count(*) FROM queen.dead_letters WHERE queue_id = q.id)) END AS dead_letters
FROM jsonb_to_recordset($1) AS u (queue_id int, partitions bigint, appended bigint, is_incremental bool, finished jsonb, first int, last int)
CROSS JOIN LATERAL (
  SELECT id, ordered, lease_time, greatest(delayed_processing, 0) AS delay, max_concurrency_per_partition AS slots, max_rate_per_partition AS rate,
    (SELECT * FROM queen.unregistered_group(u.queue_id)) IS NOT NULL AS has_unregistered,
    (SELECT true FROM queen.consumer_groups WHERE queue_id + 0 = u.queue_id AND mode IS NOT NULL LIMIT 1) IS NOT NULL AS has_registered
  FROM queen.queues WHERE id = u.queue_id OFFSET 0) q
LEFT JOIN LATERAL (SELECT reuse_until FROM queen.censuses WHERE queue_id = q.id AND $4
  AND statement_timestamp() BETWEEN counted_at AND reuse_until OFFSET 0) m ON true
CROSS JOIN LATERAL (
  WITH partitions AS NOT MATERIALIZED (
\if :joins
    SELECT id, log_start, last_offset, last_write_at FROM queen.log_partitions WHERE queue_id + 0 = q.id
\else
    SELECT p.* FROM unnest(($2::bigint[])[u.first:u.last]) AS candidate (id), LATERAL (
      SELECT id, log_start, last_offset, last_write_at FROM queen.log_partitions
      WHERE id BETWEEN candidate.id AND candidate.id ORDER BY id DESC LIMIT 1) p
\endif
  ),
  groups AS MATERIALIZED (
    SELECT g.id, g.mode IS NOT NULL AS is_registered, g AS reader FROM queen.consumer_groups g
    WHERE g.queue_id = ANY (ARRAY[q.id]) ORDER BY g.queue_id, g.name),
  sources AS NOT MATERIALIZED (
\if :joins
    SELECT * FROM queen.unfinished_pairs(q.id) WHERE $2::bigint[] IS NOT NULL
\else
    SELECT p.*, g.id AS group_id, (SELECT c FROM queen.log_consumers c
      WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) AS stored, g.reader
    FROM (SELECT * FROM partitions WHERE q.has_registered OFFSET 0) p, LATERAL (SELECT * FROM groups WHERE is_registered AND p.id > 0 OFFSET 0) g
\endif
    -- A group that has never popped has a position only where it has a cursor. In a partition without any position, all messages are pending.
    UNION ALL
    SELECT p.*, (c.stored).group_id, c.stored, NULL FROM (SELECT * FROM partitions WHERE q.has_unregistered OR NOT q.has_registered OFFSET 0) p
    LEFT JOIN LATERAL (SELECT c AS stored FROM queen.log_consumers c WHERE q.has_unregistered AND partition_id = p.id
      AND (SELECT mode IS NULL FROM queen.consumer_groups WHERE id = c.group_id) OFFSET 0) c ON true
    WHERE (c.stored).group_id IS NOT NULL OR NOT q.has_registered
    -- Every group gets a result, also without a partition.
    UNION ALL
    SELECT NULL, NULL, NULL, NULL, id, NULL, NULL FROM groups),
  -- Each `OFFSET 0` keeps PostgreSQL from repeating an expression wherever its result is used.
  positions AS NOT MATERIALIZED (
    SELECT p.id, p.last_offset, p.last_write_at, p.group_id, c.handed_out, c.next_due, c.running AS slots_taken, c.batch_end,
      w.until AS held_until, w.leased_until, w.delayed_until, w.is_paused, w.pause_ends_at, coalesce(c.handed_at, c.lease_acquired_at) AS acquired_at, c.rate_at,
      CASE WHEN w.leased_until IS NOT NULL THEN c.worker_id END AS lease_id,
      greatest(coalesce(c.committed, CASE WHEN (p.reader).mode IS NOT NULL THEN (
        SELECT * FROM queen.start_of(p.reader, p.id, p.log_start, p.last_offset, p.last_write_at)) END), p.log_start - 1) AS done,
      CASE WHEN c.attempt_start > c.committed AND c.not_before IS NULL
        THEN c.attempts - c.batch_retry_count - coalesce(c.excused_attempts, 0) END AS uncharged,
      CASE WHEN c.held_offset > c.committed THEN c.batch_retry_count + 2 END AS held_rank,
      queen.consumed(p.stored) + coalesce(c.handed_out - c.committed, 0) AS consumed
    FROM (SELECT * FROM sources OFFSET 0) p, LATERAL (SELECT (p.stored).*) c, queen.cursor_wait(p.stored, q.ordered, statement_timestamp()) w OFFSET 0),
  backlogs AS NOT MATERIALIZED (
    SELECT c.*, d.jobs, d.retry_at, d.next_at, d.due_at, d.due, d.lease_ids,
      d.waiting - (d.first_waiting = d.first)::int AS waiting_jobs, d.first_waiting, coalesce(c.uncharged, d.uncharged) AS deliveries,
      greatest(c.done, c.handed_out) AS handed, greatest(c.last_offset - greatest(c.done, c.handed_out), 0) + coalesce(d.jobs, 0) AS lag,
      CASE WHEN q.delay = 0 THEN c.last_offset
        ELSE queen.last_undelayed(c.id, greatest(c.done, c.handed_out), c.last_offset, statement_timestamp(), q.delay) END AS undelayed,
      CASE WHEN q.rate > 0 THEN queen.next_token_at(c.rate_at, q.rate) END AS token_at,
      CASE WHEN q.slots BETWEEN 1 AND cardinality(c.slots_taken) THEN coalesce(c.acquired_at, '-infinity') END AS filled_at
    FROM positions c LEFT JOIN LATERAL (SELECT * FROM (
      SELECT count(*) AS jobs, min(log_offset) AS first, count(*) FILTER (WHERE is_due) AS due, min(due_at) FILTER (WHERE is_due) AS due_at,
        min(due_at) FILTER (WHERE NOT is_due) AS next_at, min(due_at) FILTER (WHERE NOT is_due AND lease_id IS NULL) AS retry_at,
        array_agg(lease_id) FILTER (WHERE NOT is_due AND lease_id IS NOT NULL) AS lease_ids,
        count(*) FILTER (WHERE is_waiting AND NOT is_due) AS waiting, min(log_offset) FILTER (WHERE is_waiting AND NOT is_due) AS first_waiting,
        max(receives - failures - coalesce(queen.excused_attempts(excused_attempts, receives - failures, lease_id, started_at, due_at), 0)) AS uncharged
      FROM (
        SELECT *, due_at <= statement_timestamp() AS is_due FROM queen.deliveries
        WHERE queen.index_key(group_id) = c.group_id AND queen.index_key(partition_id) = c.id
          AND queen.index_key(due_at) BETWEEN c.next_due AND 'infinity' AND log_offset + 0 > c.done) job
      OFFSET 0) totals WHERE c.handed_out > c.done AND c.next_due IS NOT NULL OFFSET 0) d ON true OFFSET 0),
  offers AS NOT MATERIALIZED (
    SELECT *, CASE WHEN offered > 0 AND (token_at > statement_timestamp() OR filled_at IS NOT NULL)
      THEN queen.limited_until(id, group_id, slots_taken, rate_at, q.slots, q.rate, statement_timestamp()) IS NOT NULL END AS is_full
    FROM backlogs, LATERAL (SELECT greatest(undelayed - handed, 0) + coalesce(due, 0) AS offered) o OFFSET 0),
  pairs AS MATERIALIZED (
    SELECT id, group_id, lag, jobs, offered, is_full, waiting_jobs, first_waiting IS NOT NULL AS has_waiting, consumed, next_at, held_rank,
      -- A partition that works at its limit is free for a moment after each ack or token, so it counts as limited for a little longer.
      CASE WHEN is_paused THEN 'p'::"char" WHEN lag = 0 THEN NULL WHEN lease_id IS NOT NULL THEN 'l'
        WHEN held_until > statement_timestamp() THEN 'w' WHEN offered = 0 THEN CASE WHEN lease_ids IS NULL THEN 'w'::"char" ELSE 'l' END
        WHEN is_full OR token_at + interval '0.5 s' > statement_timestamp() OR filled_at + interval '10 s' > statement_timestamp() THEN 'f'
        ELSE 'r' END AS state,
      lag > 0 AND (deliveries >= $3) IS TRUE AS is_stuck, lag > 0 AND coalesce(delayed_until, retry_at) IS NOT NULL AS is_retrying,
      CASE WHEN lease_id IS NOT NULL THEN least(greatest(batch_end - done, 0), lag) ELSE coalesce(cardinality(lease_ids), 0) END AS running,
      CASE WHEN lease_id IS NOT NULL AND coalesce(deliveries, 0) <= 1 THEN lag END AS leased_backlog,
      CASE WHEN lease_id IS NOT NULL AND lag > 0 THEN ARRAY[lease_id] ELSE lease_ids END AS lease_ids,
      CASE WHEN lease_id IS NOT NULL THEN least(acquired_at, (SELECT * FROM queen.last_progress(lease_id))) ELSE acquired_at END AS delivered_at,
      CASE WHEN num_nonnulls(lease_id, lease_ids) = 0 THEN least(last_write_at, due_at)
        ELSE least(last_write_at, due_at, (SELECT min(queen.lease_began(id)) FROM unnest(lease_ids || lease_id) AS id)) END AS waited_at,
      CASE WHEN num_nonnulls(held_until, token_at, filled_at) = 0 AND undelayed >= last_offset THEN next_at
        WHEN lag > 0 OR is_paused THEN (
          SELECT min(at) FROM (VALUES (next_at), (held_until), (pause_ends_at), (delayed_until), (leased_until), (token_at + interval '0.5 s'),
            (token_at + interval '10 s'), (filled_at + interval '10 s'),
            (queen.waiting_since(id, undelayed + 1, last_offset, q.delay))) AS ends (at) WHERE at > statement_timestamp()) END AS changes_at
    FROM offers),
  states AS MATERIALIZED (
    SELECT group_id, state, count(id) AS partitions, count(*) FILTER (WHERE lag > 0) AS lagging, count(*) FILTER (WHERE is_stuck) AS stuck,
      count(*) FILTER (WHERE is_retrying) AS retrying, count(*) FILTER (WHERE is_full) AS full_partitions, sum(lag) AS lag,
      -- More than a minute's worth of a rate is no work for more consumers.
      sum(least(offered, ceil(nullif(q.rate, 0) * 60)))::bigint AS offered, sum(running) AS running, sum(leased_backlog) AS leased_backlog,
      sum(waiting_jobs) AS waiting_jobs, bool_or(has_waiting) AS has_waiting, sum(jobs) AS jobs, sum(consumed) AS consumed,
      max(delivered_at) AS delivered_at, min(changes_at) AS changes_at, min(next_at) FILTER (WHERE running > 0) AS visible_at,
      array_agg(id) AS ids, array_agg(lag) AS lags, array_agg(running::int) AS runnings, array_agg(waited_at) AS waits,
      -- The list of problems finds held jobs among the slowest partitions, so they come first, and then the stuck ones.
      array_agg(coalesce(held_rank, is_stuck::int)) AS ranks
    FROM pairs GROUP BY group_id, state),
  details AS MATERIALIZED (
    SELECT t.*, a.* FROM states t LEFT JOIN LATERAL (
      WITH listed AS NOT MATERIALIZED (
        SELECT unnest(t.ids) AS id, unnest(t.lags) AS lag, unnest(t.runnings) AS running, unnest(t.ranks) AS rank, unnest(t.waits) AS waited_at),
      slowest AS MATERIALIZED (SELECT id, lag, running FROM listed ORDER BY rank DESC, lag DESC, waited_at, id LIMIT 100),
      -- A busy partition with a small lag can hold the oldest message, above all after a seek. The age lists name the partitions in the
      -- order of their oldest stored message. The search is bounded by a fraction of the count's cost. A lag of one is as old as the last write.
      oldest AS MATERIALIZED (
        SELECT id FROM (
          SELECT unnest(partition_ids) AS id FROM queen.log_age_lists WHERE kind = 0 AND queue_id = q.id ORDER BY oldest_at, log_age_lists.id
          LIMIT CASE WHEN t.lag > t.lagging THEN 5000 + 3 * least(t.lagging, t.lag - t.lagging) ELSE 0 END) aged
        WHERE (id IN (SELECT id FROM listed WHERE lag > 1)) IS TRUE LIMIT 30),
      sample AS (
        SELECT * FROM slowest UNION (
          SELECT id, lag, running FROM listed WHERE t.partitions > 100
          ORDER BY id IN (TABLE oldest UNION ALL SELECT unnest(oldest_partitions) FROM queen.group_stats WHERE group_id = t.group_id) DESC,
            waited_at, id LIMIT 100))
      SELECT (SELECT string_agg(id::text, ',') FROM slowest) AS slowest, a.*
      FROM (SELECT array_agg(id) AS ids, array_agg(lag) AS lags, array_agg(running) AS runnings FROM sample WHERE lag > 0) x,
        queen.sample_ages(t.group_id, x.ids, x.lags, x.runnings, t.has_waiting, q.ordered, q.delay, q.slots, q.rate) a
      WHERE t.state IS NOT NULL) a ON true),
  held AS MATERIALIZED (
    SELECT group_id, lease_id, count(*) AS messages, count(DISTINCT id) AS partitions
    FROM (SELECT group_id, id, unnest(lease_ids) AS lease_id FROM pairs WHERE lease_ids IS NOT NULL) l GROUP BY group_id, lease_id),
  -- One object for all groups replaces a join, which would be a nested loop.
  lease_totals AS MATERIALIZED (
    SELECT jsonb_object_agg(group_id, to_jsonb(l)) AS by_group FROM (
      SELECT group_id, count(*) AS holders, sum(partitions) AS leases,
        max(messages) FILTER (WHERE queen.lease_began(lease_id) < statement_timestamp() - interval '10 s') AS slow_batch
      FROM held GROUP BY group_id) l),
\if :joins
  -- The join has left out the finished pairs.
  cursor_totals AS MATERIALIZED (
    SELECT jsonb_object_agg(group_id, to_jsonb(c)) AS by_group FROM (
      SELECT group_id, sum(queen.consumed(c) + coalesce(c.handed_out - c.committed, 0)) AS consumed, max(coalesce(handed_at, lease_acquired_at))
        FILTER (WHERE w.leased_until IS NULL) AS delivered_at
      FROM queen.log_consumers c, queen.cursor_wait(c, true, statement_timestamp()) w
      WHERE group_id + 0 = ANY (ARRAY (SELECT id FROM groups)) GROUP BY group_id) c),
\else
  -- So has the survey's sieve.
  cursor_totals AS (SELECT u.finished AS by_group),
\endif
  sums AS MATERIALIZED (
    SELECT group_id, sum(partitions) AS pairs, sum(lagging) AS lagging, sum(stuck) AS stuck, sum(retrying) AS retrying, sum(lag) AS lag,
      sum(partitions) FILTER (WHERE state = 'r') AS ready, sum(partitions) FILTER (WHERE state = 'l') AS leased,
      sum(partitions) FILTER (WHERE state = 'w') AS waiting, sum(partitions) FILTER (WHERE state = 'f') AS limited,
      sum(partitions) FILTER (WHERE state = 'p') AS paused, sum(lag) FILTER (WHERE state = 'p') AS paused_lag,
      sum(offered) FILTER (WHERE state = 'r') AS deliverable, min(deliverable_at) FILTER (WHERE state = 'r') AS deliverable_at,
      sum(full_partitions) AS full_partitions, sum(running) AS running, sum(leased_backlog) AS leased_backlog, sum(waiting_jobs) AS waiting_jobs,
      coalesce(sum(jobs), 0) AS jobs, sum(consumed) AS consumed, max(delivered_at) AS delivered_at, min(visible_at) AS visible_at,
      min(oldest_at) AS oldest_at, min(waiting_job_at) AS waiting_job_at, min(released_at) AS released_at,
      -- The partitions that have just delivered are excused while the group uses about half of their slots.
      CASE WHEN sum(free_slots) <= sum(sampled_running) + 3 THEN min(unserved_at) ELSE min(waiting_at) END AS waiting_at,
      max(job) AS job, min(oldest) FILTER (WHERE state = 'p') AS oldest_paused,
      array_agg(oldest[2] ORDER BY state) FILTER (WHERE oldest IS NOT NULL) AS oldest_partitions,
      string_agg(slowest, ',' ORDER BY state) AS slowest
    FROM details WHERE group_id IS NOT NULL GROUP BY group_id),
  -- The rows of `queen.group_stats`. A pass that skips the finished partitions takes their share from the last result.
  results AS MATERIALIZED (
    SELECT s.group_id, statement_timestamp() AS counted_at,
      CASE WHEN (SELECT mode IS NOT NULL FROM queen.consumer_groups WHERE id = s.group_id) THEN u.partitions ELSE greatest(s.pairs, o.cursors) END AS cursors,
      s.lagging, coalesce(s.ready, 0) AS ready, coalesce(s.leased, 0) AS leased, coalesce(s.waiting, 0) AS waiting,
      coalesce(s.limited, 0) AS limited, coalesce(s.paused, 0) AS paused, s.stuck, s.retrying, s.full_partitions, s.lag,
      coalesce(s.deliverable, 0) AS deliverable, s.running, coalesce(s.paused_lag, 0) AS paused_lag,
      coalesce(s.leased_backlog, 0) AS leased_backlog, coalesce(s.waiting_jobs, 0) AS waiting_jobs,
      coalesce(l.leases, 0) AS leases, coalesce(l.holders, 0) AS holders, coalesce(l.slow_batch, 0) AS slow_batch,
      coalesce(o.skipped, u.appended - s.lag - n.consumed) AS skipped, n.consumed > 0 OR (o.has_consumed OR c.has_consumed) IS TRUE AS has_consumed,
      (s.visible_at <= statement_timestamp() + make_interval(secs => greatest(q.lease_time, 60))) IS NOT TRUE AS is_put_off,
      greatest(s.delivered_at, c.delivered_at, o.delivered_at) AS delivered_at,
      s.oldest_at, s.deliverable_at, s.waiting_at, s.waiting_job_at, s.released_at,
      (SELECT jsonb_build_object('has_backlog', s.job[1] = 1, 'began_at', to_timestamp(-s.job[2] / 1000.0), 'partition', name, 'offset', s.job[4])
       FROM queen.log_partitions WHERE id BETWEEN s.job[3] AND s.job[3] ORDER BY id DESC LIMIT 1) AS oldest_job,
      (SELECT jsonb_build_object('began_at', to_timestamp(s.oldest_paused[1] / 1000.0), 'partition', name) FROM queen.log_partitions
       WHERE id BETWEEN s.oldest_paused[2] AND s.oldest_paused[2] ORDER BY id DESC LIMIT 1) AS oldest_paused,
      s.oldest_partitions, string_to_array(s.slowest, ',')::bigint[] AS slowest_partitions
    FROM sums s
    LEFT JOIN LATERAL (SELECT * FROM queen.group_stats WHERE group_id = s.group_id AND u.is_incremental OFFSET 0) o ON true
    CROSS JOIN LATERAL jsonb_to_record((SELECT by_group FROM lease_totals) -> s.group_id::text) AS l (holders bigint, leases bigint, slow_batch bigint)
    CROSS JOIN LATERAL jsonb_to_record((SELECT by_group FROM cursor_totals) -> s.group_id::text)
      AS c (consumed bigint, has_consumed boolean, delivered_at timestamptz)
    CROSS JOIN LATERAL (SELECT coalesce(c.consumed, s.consumed, 0) - s.jobs AS consumed) n),
  worst AS MATERIALIZED (
    SELECT id, max(lag) AS lag, sum(running::int) AS running FROM pairs WHERE state IS NOT NULL GROUP BY id)
  SELECT w.*, d.*, g.*,
    CASE WHEN w.unfinished_partitions <= $5 AND $5 > 0 THEN ARRAY (SELECT id FROM worst) END AS unfinished
  FROM (SELECT coalesce(sum(lag), 0)::bigint AS pending, coalesce(sum(least(running, lag)), 0)::bigint AS processing, count(*) AS unfinished_partitions,
          count(*) FILTER (WHERE running > 0) AS leased_partitions FROM worst) w,
    (SELECT min(pending_at) AS oldest_pending_at, nullif(min(changes_at), 'infinity') AS changes_at, coalesce(sum(jobs), 0)::bigint AS jobs FROM details) d,
    (SELECT coalesce(sum(greatest(u.appended - lag - skipped, 0)), 0)::bigint AS consumed, coalesce(sum(leases), 0)::bigint AS leases,
       coalesce(jsonb_agg(results), '[]')::text AS groups FROM results) g) result
