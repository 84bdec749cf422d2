-- A part of `count.sql`: finds the oldest messages and jobs in the partitions `sample` of the group and state `t`.
SELECT (SELECT string_agg(id::text, ',') FROM slowest) AS slowest, min(s.created_at) AS oldest_at,
  min(ARRAY[floor(date_part('epoch', s.created_at) * 1000)::bigint, x.id]) FILTER (WHERE s.created_at IS NOT NULL) AS oldest,
  min(CASE WHEN c.handed_out >= w.first THEN queen.stored_at(x.id, w.first) ELSE s.new_at END) AS pending_at,
  min(greatest(least(s.new_at + make_interval(secs => q.delay), s.redelivery_at), c.held_until, c.token_at)) AS deliverable_at,
  min(greatest(b.waiting_at, c.paused_until)) FILTER (WHERE b.waiting_at IS NOT NULL) AS waiting_at,
  min(greatest(b.waiting_at, c.paused_until)) FILTER (WHERE b.waiting_at IS NOT NULL AND r.free_slots IS NULL) AS unserved_at,
  sum(r.free_slots) FILTER (WHERE NOT r.is_paced) AS free_slots, sum(x.running) AS sampled_running,
  min(f.stored_at) FILTER (WHERE f.jobs > 0) AS waiting_job_at,
  min(greatest(f.stored_at, c.acquired_at, least(coalesce(c.paused_until, f.stored_at), statement_timestamp()))) FILTER (WHERE f.is_released) AS released_at,
  -- The job that has run longest among those that have blocked their partition for a minute, or else among all.
  max(ARRAY[(b.waiting_at IS NOT NULL AND greatest(b.waiting_at, j.began) < statement_timestamp() - interval '1 minute')::int,
    -floor(date_part('epoch', j.began) * 1000)::bigint, x.id, j.log_offset]) FILTER (WHERE j.began IS NOT NULL) AS job
FROM (SELECT * FROM sample WHERE lag > 0 ORDER BY id) x
CROSS JOIN LATERAL (SELECT log_start, last_offset FROM queen.log_partitions WHERE id BETWEEN x.id AND x.id ORDER BY id DESC LIMIT 1) p
LEFT JOIN LATERAL (SELECT * FROM queen.log_consumers
  WHERE partition_id = x.id AND group_id BETWEEN t.group_id AND t.group_id ORDER BY group_id DESC LIMIT 1) k ON true
CROSS JOIN LATERAL (
  SELECT x.id AS partition_id, t.group_id, k.handed_out, k.next_due, k.paused_until, p.last_offset - x.lag AS net_position,
    coalesce(queen.finished_to(x.id, t.group_id, greatest(k.committed, p.log_start - 1), k.handed_out), p.last_offset - x.lag) AS committed,
    coalesce(k.handed_at, k.lease_acquired_at) AS acquired_at, greatest(k.paused_until, k.not_before, k.lease_expires_at) AS held_until,
    CASE WHEN q.rate > 0 THEN queen.next_token_at(k.rate_at, q.rate) END AS token_at,
    k.lease_expires_at > statement_timestamp() AND k.handed_out IS NULL AS is_leased,
    k.not_before > statement_timestamp() AND coalesce(k.attempts, 1) > k.batch_retry_count + coalesce(k.excused_attempts, 0) AS is_postponed
  OFFSET 0) c
{position_lag}
-- A partition at its limit can deliver again briefly after each ack or new token, which must not make its old backlog overdue. `is_paced`
-- therefore includes a partition that has recently run out of tokens, and `free_slots` is set for one that has recently delivered.
CROSS JOIN LATERAL (
  SELECT CASE WHEN s.created_at IS NULL OR num_nonnulls(k.running, k.rate_at) = 0 THEN false
      WHEN queen.limited_until(x.id, t.group_id, k.running, k.rate_at, q.slots, q.rate, statement_timestamp()) IS NOT NULL THEN true
      ELSE (statement_timestamp() - c.token_at BETWEEN '0' AND CASE WHEN x.running > 0 THEN interval '0.5 s' ELSE interval '10 s' END) IS TRUE END AS is_paced,
    CASE WHEN s.created_at IS NOT NULL AND k.running IS NOT NULL AND q.slots > 0 AND c.acquired_at > statement_timestamp() - interval '10 s'
      THEN least(q.slots, x.lag) - x.running END AS free_slots OFFSET 0) r
-- The messages that wait for earlier ones. The lowest unfinished message waits only for the next pop.
LEFT JOIN LATERAL (
  SELECT count(*) FILTER (WHERE log_offset > w.first) AS jobs, bool_or(log_offset = w.first) AS is_released,
    queen.stored_at(x.id, min(log_offset)) AS stored_at
  FROM (SELECT * FROM (SELECT log_offset, is_waiting FROM queen.deliveries WHERE t.has_waiting AND partition_id = x.id AND group_id = t.group_id
          AND log_offset >= w.first AND due_at > statement_timestamp() ORDER BY log_offset OFFSET 0) d WHERE is_waiting LIMIT 2) d
  HAVING count(*) > 0) f ON true
-- A conflating group runs only the last message of its lease, and the others do not wait.
CROSS JOIN LATERAL (SELECT CASE WHEN k.batch_end > w.first AND (SELECT conflation FROM queen.consumer_groups WHERE id = t.group_id)
  THEN k.batch_end ELSE w.first END AS log_offset OFFSET 0) head
CROSS JOIN LATERAL (
  SELECT CASE WHEN r.is_paced OR c.paused_until > statement_timestamp() THEN NULL
    WHEN c.is_leased OR c.handed_out IS NULL AND c.is_postponed THEN queen.waiting_since(x.id, head.log_offset + 1, p.last_offset, 0)
    ELSE s.created_at END AS waiting_at OFFSET 0) b
-- The oldest running job, by the last progress of its lease. An SQS consumer also hides a message to postpone it, so there a message counts
-- as running only if its timeout was extended long after the receive.
LEFT JOIN LATERAL (
  SELECT {cursor_progress} AS began, head.log_offset WHERE c.is_leased
  UNION ALL (
    SELECT {delivery_progress}, log_offset FROM (
      SELECT * FROM queen.deliveries WHERE x.running > 0 AND c.handed_out IS NOT NULL AND queen.index_key(group_id) = t.group_id
        AND queen.index_key(partition_id) = x.id AND queen.index_key(due_at) > statement_timestamp()
        AND num_nonnulls(lease_id) = 1 AND log_offset + 0 >= w.first ORDER BY queen.index_key(due_at) LIMIT x.running) d
    WHERE first_at IS NULL OR started_at > queen.lease_began(lease_id) + interval '1 minute' ORDER BY 1, 2 LIMIT 1)) j ON true
