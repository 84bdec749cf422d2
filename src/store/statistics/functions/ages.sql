-- The ages of backlogs, which need segments. The planner inlines these functions, unless an argument is a subquery.

-- Returns the start of a lease, or its last ack if it is a minute old (`lease_acks.rs`). An ack that is dated in the future comes from a
-- wrong clock.
CREATE OR REPLACE FUNCTION queen.last_progress(lease uuid) RETURNS TABLE (at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT greatest(queen.lease_began(lease), CASE WHEN queen.lease_began(lease) < statement_timestamp() - interval '1 minute' THEN (
        SELECT acked_at FROM queen.lease_acks WHERE lease_id = lease AND acked_at <= clock_timestamp()) END)
$$;
GRANT EXECUTE ON FUNCTION queen.last_progress TO PUBLIC;

-- Returns the lag of a position (`queen.position_in`). `lag` counts the uncompleted messages, `first` is the offset of the first one, and
-- `created_at` is its commit time. On an unordered queue, `created_at` is the earliest time since which a message has been deliverable, or
-- NULL if none is. It is the earlier of `new_at` and `redelivery_at`. An import stores a message that was leased as due since the epoch, and
-- it waits from the time of that import.
CREATE OR REPLACE FUNCTION queen.position_lag(part bigint, reader int, committed bigint, net_position bigint, handed_out bigint,
    next_due timestamptz, log_start bigint, last_offset bigint)
RETURNS TABLE (first bigint, lag bigint, created_at timestamptz, new_at timestamptz, redelivery_at timestamptz) LANGUAGE sql STABLE AS $$
    SELECT w.*, least(s.new_at, s.redelivery_at), s.*
    FROM (SELECT greatest(committed, log_start - 1) + 1 AS first, greatest(last_offset - greatest(committed, net_position, log_start - 1), 0) AS lag) w,
        LATERAL (SELECT
            CASE WHEN w.lag > 0 AND (handed_out >= last_offset) IS NOT TRUE THEN (SELECT created_at FROM queen.log_segments
                WHERE partition_id = part AND base_offset <= greatest(w.first, handed_out + 1) ORDER BY base_offset DESC LIMIT 1) END AS new_at,
            CASE WHEN w.lag > 0 AND next_due <= statement_timestamp() THEN (SELECT coalesce(nullif(due_at, 'epoch'), started_at) FROM queen.deliveries
                WHERE queen.index_key(group_id) = reader AND queen.index_key(partition_id) = part
                    AND queen.index_key(due_at) BETWEEN next_due AND statement_timestamp() AND log_offset + 0 >= w.first
                ORDER BY queen.index_key(due_at) LIMIT 1) END AS redelivery_at OFFSET 0) s
$$;
GRANT EXECUTE ON FUNCTION queen.position_lag TO PUBLIC;

-- A step of `sql/count.sql`: finds the oldest messages and jobs of a group in a sample of its partitions, each of which has an element in
-- `ids`, `lags` and `runnings`. `has_waiting` says whether any job waits for earlier ones. The last four parameters are the queue's options.
CREATE OR REPLACE FUNCTION queen.sample_ages(reader int, ids bigint[], lags bigint[], runnings int[], has_waiting boolean,
    is_ordered boolean, delay int, slots int, rate float8)
RETURNS TABLE (oldest_at timestamptz, oldest bigint[], pending_at timestamptz, deliverable_at timestamptz, waiting_at timestamptz,
    unserved_at timestamptz, free_slots bigint, sampled_running bigint, waiting_job_at timestamptz, released_at timestamptz, job bigint[])
LANGUAGE sql STABLE AS $$
    SELECT min(s.created_at),
      min(ARRAY[floor(date_part('epoch', s.created_at) * 1000)::bigint, x.id]) FILTER (WHERE s.created_at IS NOT NULL),
      min(CASE WHEN c.handed_out >= s.first THEN queen.stored_at(x.id, s.first) ELSE s.new_at END),
      min(greatest(least(s.new_at + make_interval(secs => delay), s.redelivery_at), c.held_until, c.token_at)),
      min(greatest(b.waiting_at, c.last_paused_at)) FILTER (WHERE b.waiting_at IS NOT NULL),
      min(greatest(b.waiting_at, c.last_paused_at)) FILTER (WHERE b.waiting_at IS NOT NULL AND r.free_slots IS NULL),
      sum(r.free_slots) FILTER (WHERE NOT r.is_paced)::bigint, sum(x.running),
      min(f.stored_at) FILTER (WHERE f.jobs > 0),
      min(greatest(f.stored_at, c.acquired_at, c.last_paused_at)) FILTER (WHERE f.is_released),
      -- The job that has run longest among those that have blocked their partition for a minute, or else among all.
      max(ARRAY[(b.waiting_at IS NOT NULL AND greatest(b.waiting_at, j.began) < statement_timestamp() - interval '1 minute')::int,
        -floor(date_part('epoch', j.began) * 1000)::bigint, x.id, j.log_offset]) FILTER (WHERE j.began IS NOT NULL)
    FROM (SELECT unnest(ids) AS id, unnest(lags) AS lag, unnest(runnings) AS running ORDER BY 1) x
    CROSS JOIN queen.partition_by_id(x.id) p
    LEFT JOIN LATERAL (SELECT * FROM queen.cursor_by_key(x.id, reader)) k ON true
    CROSS JOIN LATERAL (
      SELECT k.handed_out, w.is_paused, w.last_paused_at, w.until AS held_until, coalesce(k.handed_at, k.lease_acquired_at) AS acquired_at,
        coalesce(queen.finished_to(x.id, reader, greatest(k.committed, p.log_start - 1), k.handed_out), p.last_offset - x.lag) AS committed,
        CASE WHEN rate > 0 THEN queen.next_token_at(k.rate_at, rate) END AS token_at,
        w.leased_until IS NOT NULL AND k.handed_out IS NULL AS is_leased,
        w.delayed_until IS NOT NULL AND coalesce(k.attempts, 1) > k.batch_retry_count + coalesce(k.excused_attempts, 0) AS is_postponed
      FROM queen.cursor_wait(k, is_ordered, statement_timestamp()) w OFFSET 0) c
    CROSS JOIN queen.position_lag(x.id, reader, c.committed, p.last_offset - x.lag, c.handed_out, k.next_due, p.log_start, p.last_offset) s
    -- A partition at its limit can deliver again briefly after each ack or new token, which must not make its old backlog overdue. `is_paced`
    -- therefore includes a partition that has recently run out of tokens, and `free_slots` is set for one that has recently delivered.
    CROSS JOIN LATERAL (
      SELECT CASE WHEN s.created_at IS NULL OR num_nonnulls(k.running, k.rate_at) = 0 THEN false
          WHEN queen.limited_until(x.id, reader, k.running, k.rate_at, slots, rate, statement_timestamp()) IS NOT NULL THEN true
          ELSE (statement_timestamp() - c.token_at BETWEEN '0' AND CASE WHEN x.running > 0 THEN interval '0.5 s' ELSE interval '10 s' END) IS TRUE END AS is_paced,
        CASE WHEN s.created_at IS NOT NULL AND k.running IS NOT NULL AND slots > 0 AND c.acquired_at > statement_timestamp() - interval '10 s'
          THEN least(slots, x.lag) - x.running END AS free_slots OFFSET 0) r
    -- The messages that wait for earlier ones. The lowest unfinished message waits only for the next pop.
    LEFT JOIN LATERAL (
      SELECT count(*) FILTER (WHERE log_offset > s.first) AS jobs, bool_or(log_offset = s.first) AS is_released,
        queen.stored_at(x.id, min(log_offset)) AS stored_at
      FROM (SELECT * FROM (SELECT log_offset, is_waiting FROM queen.deliveries WHERE has_waiting AND partition_id = x.id AND group_id = reader
              AND log_offset >= s.first AND due_at > statement_timestamp() ORDER BY log_offset OFFSET 0) d WHERE is_waiting LIMIT 2) d
      HAVING count(*) > 0) f ON true
    -- A conflating group runs only the last message of its lease, and the others do not wait.
    CROSS JOIN LATERAL (SELECT CASE WHEN k.batch_end > s.first AND (SELECT conflation FROM queen.consumer_groups WHERE id = reader)
      THEN k.batch_end ELSE s.first END AS log_offset OFFSET 0) head
    CROSS JOIN LATERAL (
      SELECT CASE WHEN r.is_paced OR c.is_paused THEN NULL
        WHEN c.is_leased OR c.handed_out IS NULL AND c.is_postponed THEN queen.waiting_since(x.id, head.log_offset + 1, p.last_offset, 0)
        ELSE s.created_at END AS waiting_at OFFSET 0) b
    -- The oldest running job, by the last progress of its lease. An SQS consumer also hides a message to postpone it, so there a message counts
    -- as running only if its timeout was extended long after the receive.
    LEFT JOIN LATERAL (
      SELECT (SELECT * FROM queen.last_progress(k.worker_id)) AS began, head.log_offset WHERE c.is_leased
      UNION ALL (
        SELECT (SELECT * FROM queen.last_progress(d.lease_id)), log_offset FROM (
          SELECT * FROM queen.deliveries WHERE x.running > 0 AND c.handed_out IS NOT NULL AND queen.index_key(group_id) = reader
            AND queen.index_key(partition_id) = x.id AND queen.index_key(due_at) > statement_timestamp()
            AND num_nonnulls(lease_id) = 1 AND log_offset + 0 >= s.first ORDER BY queen.index_key(due_at) LIMIT x.running) d
        WHERE first_at IS NULL OR started_at > queen.lease_began(lease_id) + interval '1 minute' ORDER BY 1, 2 LIMIT 1)) j ON true
$$;
GRANT EXECUTE ON FUNCTION queen.sample_ages TO PUBLIC;
