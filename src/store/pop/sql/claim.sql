-- Leases messages for many pops. The arrays have one element per candidate partition, and the result has one row per
-- candidate, in any order. No cursor may occur twice. `claims.rs` explains the variants, which the variables `delayed`
-- and `counted` select.
--
--   $1 partition_ids bigint[]     $2 lease_ids uuid[]          $3 group_ids int[]
--   $4 requests int[] (the pop that each candidate belongs to)
--   $5 messages_max bigint[]      $6 partitions_max bigint[]   (both apply to the whole pop)
--   $7 lease_seconds float8[]     $8 conflating boolean[]
--
-- If `delayed`:
--   $9 delay_seconds float8[]     $10 window_seconds float8[]  $11 window_messages bigint[]
--
-- If `counted`, and numbered from $9 unless `delayed`:
--   $12 deliveries_max int[]      $13 takes_suspect boolean[]  $14 by_label boolean[]
WITH candidates AS MATERIALIZED (
  SELECT u.ord, u.worker_id, u.lease_seconds, p.name, p.last_offset, c.committed, f.first, l.address,
\if :counted
    -- After a partial ack, the next message has been in the leases that expired, and in the last one if a nack ended it.
    x.*, greatest(x.expiries + 1, CASE WHEN c.attempt_start = f.first THEN c.next_attempt
      WHEN c.attempt_end >= f.first AND c.worker_id IS NULL THEN x.expiries + 2 END) AS attempt,
\else
    CASE WHEN x.is_suspect THEN NULL WHEN c.attempt_start = f.first THEN c.next_attempt
      WHEN c.attempt_end >= f.first THEN 2 ELSE 1 END AS attempt,
\endif
    coalesce(f.held_until, h.next_visible_at) AS again_at,
\if :counted
    b.is_blocked,
    -- An earlier partition without a cursor also goes first. A follow-up statement leases it.
    u.takes_suspect AND count(*) FILTER (WHERE l.address IS NOT NULL OR c.ctid IS NULL) OVER before = 0 AS is_first,
\endif
    -- The last offset to lease. NULL if the cursor is unavailable, or if earlier partitions have filled the pop.
    CASE
      WHEN l.address IS NULL OR x.exhausted_lease IS NOT NULL OR count(l.address) OVER before >= u.partitions_max
        OR coalesce(sum(l.available) OVER before, 0) >= u.messages_max THEN NULL
\if :counted
      -- A suspect must be the first and only lease of its pop. `admit_suspect` writes, so it is the last condition.
      WHEN x.is_suspect AND (NOT u.takes_suspect
        OR count(*) FILTER (WHERE l.address IS NOT NULL OR c.ctid IS NULL) OVER before > 0) THEN NULL
      WHEN CASE WHEN x.is_suspect AND x.is_near_limit
        THEN NOT queen.admit_suspect(u.group_id, u.partition_id, u.worker_id, x.is_last_chance, u.by_label) END THEN NULL
      WHEN x.is_suspect AND NOT u.conflating THEN f.first
      -- A batch of the broker's choice shrinks after an expiry, by the same factor as in `broker/ack/pace.rs`.
      WHEN x.expiries > 0 AND NOT u.conflating AND queen.is_paced_lease(u.worker_id) THEN least(v.visible_end,
        f.first + (u.messages_max - coalesce(sum(l.available) OVER before, 0) - 1) / 4)
\else
      WHEN x.is_suspect THEN NULL
\endif
      WHEN u.conflating THEN v.visible_end
      ELSE least(v.visible_end, f.first - 1 + u.messages_max - coalesce(sum(l.available) OVER before, 0))
    END AS last
  FROM (
    SELECT unnest($1::bigint[]) AS partition_id, unnest($2::uuid[]) AS worker_id, unnest($3::int[]) AS group_id,
      unnest($4::int[]) AS request, unnest($5::bigint[]) AS messages_max, unnest($6::bigint[]) AS partitions_max,
      unnest($7::float8[]) AS lease_seconds, unnest($8::boolean[]) AS conflating,
      generate_series(1, cardinality($1)) AS ord
\if :delayed
      , unnest($9::float8[]) AS delay_seconds, unnest($10::float8[]) AS window_seconds,
      unnest($11::bigint[]) AS window_messages
\endif
\if :counted
  \if :delayed
      , unnest($12::int[]) AS deliveries_max, unnest($13::boolean[]) AS takes_suspect, unnest($14::boolean[]) AS by_label
  \else
      , unnest($9::int[]) AS deliveries_max, unnest($10::boolean[]) AS takes_suspect, unnest($11::boolean[]) AS by_label
  \endif
\endif
    ORDER BY request, ord) u
  LEFT JOIN LATERAL (
    SELECT name, last_offset, log_start FROM queen.log_partitions
    WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1) p ON true
  -- Finds no row if the group was deleted or its conflation setting has changed. The cursor is then reported as
  -- missing, which makes the broker reload the group.
  LEFT JOIN LATERAL (
    SELECT id FROM queen.consumer_groups
    WHERE id = u.group_id AND conflation = u.conflating
      AND (NOT fenced OR queen.check_queue(queue_id)) OFFSET 0) g ON true
  -- Reads the cursor without a lock. `held_until` is the end of its live lease or of its retry delay.
  LEFT JOIN LATERAL (
    SELECT ctid, xmin, committed, attempt_start, attempt_end,
\if :counted
      -- An `autoAck` pop that left its lease behind has delivered nothing.
      CASE WHEN queen.is_auto_ack_lease(worker_id) THEN attempts ELSE attempts + 1 END AS next_attempt,
      worker_id, batch_end, expired_ends, batch_retry_count,
\else
      attempts + 1 AS next_attempt,
      worker_id IS NOT NULL OR expired_ends IS NOT NULL OR attempts IS NOT NULL AND queen.is_paced_lease(u.worker_id) AS needs_counting,
\endif
      CASE WHEN worker_id IS NOT NULL AND lease_expires_at > statement_timestamp() THEN lease_expires_at
        WHEN handed_out IS NOT NULL THEN statement_timestamp() + interval '100 milliseconds'
        WHEN not_before > statement_timestamp() THEN not_before END AS held_until
    FROM queen.log_consumers
    WHERE partition_id = u.partition_id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true
\if :delayed
  -- The last offset that is older than `delayedProcessing`, found by binary search over the offsets. Commit times never
  -- decrease within a partition, and an index on them would slow down every push.
  CROSS JOIN LATERAL (SELECT CASE WHEN u.delay_seconds <= 0 THEN p.last_offset ELSE (
    WITH RECURSIVE old AS (
      SELECT greatest(c.committed, p.log_start - 1) AS upto, p.last_offset AS below,
        clock_timestamp() - make_interval(secs => u.delay_seconds) AS cutoff
      UNION ALL
      SELECT CASE WHEN s.created_at <= old.cutoff
          THEN greatest(s.base_offset + s.message_count - 1, m.middle) ELSE old.upto END,
        CASE WHEN s.created_at <= old.cutoff THEN old.below ELSE s.base_offset - 1 END, old.cutoff
      FROM old CROSS JOIN LATERAL (SELECT old.upto + (old.below - old.upto + 1) / 2 AS middle) m
      CROSS JOIN LATERAL (SELECT base_offset, message_count, created_at FROM queen.log_segments
        WHERE partition_id = u.partition_id AND base_offset <= m.middle ORDER BY base_offset DESC LIMIT 1) s
      WHERE old.upto < old.below)
    -- A commit time far in the future came from a wrong clock, and hides neither its segment nor the later ones.
    SELECT CASE WHEN (SELECT created_at FROM queen.log_segments
        WHERE partition_id = u.partition_id AND base_offset <= o.upto + 1 ORDER BY base_offset DESC LIMIT 1)
      > clock_timestamp() + make_interval(secs => greatest(u.delay_seconds, 10)) THEN p.last_offset ELSE o.upto END
    FROM (SELECT max(upto) AS upto FROM old) o) END OFFSET 0) v (visible_end)
  -- When the next delayed message becomes visible, and when `windowBuffer` releases the partition. The window does not
  -- apply to a redelivery, or once enough messages are waiting.
  CROSS JOIN LATERAL (SELECT
    CASE WHEN u.delay_seconds > 0 AND v.visible_end < p.last_offset THEN (
      SELECT CASE WHEN s.created_at > clock_timestamp() - make_interval(secs => u.delay_seconds)
        THEN s.created_at + make_interval(secs => u.delay_seconds) END
      FROM queen.log_segments s WHERE s.partition_id = u.partition_id AND s.base_offset <= v.visible_end + 1
      ORDER BY s.base_offset DESC LIMIT 1) END AS next_visible_at,
    CASE WHEN u.window_seconds > 0 AND greatest(c.committed, p.log_start - 1) >= coalesce(c.attempt_end, -1)
        AND v.visible_end - greatest(c.committed, p.log_start - 1) < u.window_messages THEN (
      SELECT CASE WHEN s.created_at <= clock_timestamp() + make_interval(secs => greatest(u.window_seconds, 10))
        THEN s.created_at + make_interval(secs => u.window_seconds) END FROM queen.log_segments s
      WHERE s.partition_id = u.partition_id AND s.base_offset <= greatest(c.committed, p.log_start - 1) + 1
      ORDER BY s.base_offset DESC LIMIT 1) END AS window_end OFFSET 0) h
\else
  -- The planner folds these constants, so they cost nothing.
  CROSS JOIN LATERAL (SELECT p.last_offset) v (visible_end)
  CROSS JOIN LATERAL (SELECT NULL::timestamptz AS next_visible_at, NULL::timestamptz AS window_end) h
\endif
  CROSS JOIN LATERAL (
    SELECT greatest(c.committed + 1, p.log_start) AS first,
      coalesce(c.held_until, CASE WHEN h.window_end > statement_timestamp() THEN h.window_end END) AS held_until) f
\if :counted
  -- Counts how often the next message's lease has expired. `expired_ends` holds the last offset of each expired lease,
  -- and is extended when a new lease replaces one. `e.ends` keeps the entries whose lease included the next message.
  -- With conflation only a lease's last message is delivered, so it keeps the entries equal to the latest one.
  --
  -- An expiry does not show which message crashed the consumer, so a message is delivered alone (`is_suspect`) for its
  -- last two deliveries, but never for its first. It is dead-lettered only after a lease that held nothing else. A
  -- lease id whose 16th character is 8 or higher may cover several partitions, which `queen.leases` lists. That row is
  -- purged at most an hour after the lease ends, and one more expiry is then required.
  --
  -- If the broker chose the batch, a redelivered message is also alone after two failures or expiries, and for its last retry.
  CROSS JOIN LATERAL (SELECT e.ends, e.expiries, e.expiries + 1 >= u.deliveries_max AS is_last_chance, m.is_near_limit,
      -- A consumer that uses `autoAck` cannot let a lease expire, so it has no suspects.
      NOT queen.is_auto_ack_lease(u.worker_id) AND (m.is_near_limit OR CASE
          WHEN (e.expiries > 0 OR c.attempt_end >= f.first) IS TRUE AND NOT u.conflating AND queen.is_paced_lease(u.worker_id)
          THEN e.expiries + c.batch_retry_count >= 2 OR queen.is_last_retry(u.group_id, c.batch_retry_count) ELSE false END)
        AND (u.conflating OR queen.hidden_offsets(u.partition_id, u.group_id, f.first, f.first) = '{}') AS is_suspect,
      CASE WHEN u.deliveries_max BETWEEN 1 AND e.expiries
        AND o.expired_end = n.next AND (u.conflating OR c.attempt_start = c.batch_end)
        AND (substr(c.worker_id::text, 16, 1) < '8' COLLATE "C" OR coalesce(
          (SELECT partition_ids = ARRAY[u.partition_id] FROM queen.leases WHERE id = c.worker_id),
          e.expiries > u.deliveries_max)) THEN c.worker_id END AS exhausted_lease
    FROM (SELECT CASE WHEN c.worker_id IS NOT NULL AND NOT queen.is_auto_ack_lease(c.worker_id)
      THEN c.batch_end END AS expired_end) o,
      LATERAL (SELECT greatest(f.first, CASE WHEN u.conflating
        THEN coalesce(o.expired_end, c.expired_ends[cardinality(c.expired_ends)]) END) AS next) n,
      -- Without `maxDeliveries` a lease can expire for ever, so the list is cut.
      LATERAL (SELECT array_agg(lease_end) AS ends, count(*)::int AS expiries
        FROM unnest(CASE WHEN u.deliveries_max > 0 THEN c.expired_ends ELSE c.expired_ends[:15] END || o.expired_end) AS lease_end
        WHERE lease_end >= n.next) e,
      LATERAL (SELECT u.deliveries_max > 0 AND e.expiries >= greatest(u.deliveries_max - 2, 1) AS is_near_limit) m OFFSET 0) x
  -- A suspect that waits for another suspect's lease is not locked, and so takes nothing from the pop's limits.
  CROSS JOIN LATERAL (SELECT CASE WHEN x.is_suspect AND x.is_near_limit AND x.exhausted_lease IS NULL AND f.held_until IS NULL
    THEN queen.is_suspect_blocked(u.group_id, x.is_last_chance, u.by_label) ELSE false END AS is_blocked OFFSET 0) b
\else
  -- The pop stops at a cursor that needs the `counted` variant, which a NULL `attempt` reports (`redeliveries.rs`).
  CROSS JOIN LATERAL (SELECT c.needs_counting AS is_suspect, NULL::uuid AS exhausted_lease) x
\endif
  -- Locks exactly the row version that was read. A cursor that a seek or an ack has moved since then counts as locked.
  LEFT JOIN LATERAL (
    SELECT ctid AS address, CASE WHEN x.is_suspect THEN u.messages_max::int WHEN u.conflating THEN 1
      ELSE least(v.visible_end - f.first + 1, u.messages_max)::int END AS available
    FROM queen.log_consumers WHERE ctid = c.ctid AND xmin = c.xmin AND f.held_until IS NULL AND v.visible_end >= f.first
\if :counted
      AND NOT b.is_blocked
\endif
    FOR NO KEY UPDATE SKIP LOCKED) l ON true
  WINDOW before AS (PARTITION BY u.request ORDER BY u.ord ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)),
claimed AS (
  UPDATE queen.log_consumers c
  SET worker_id = t.worker_id, batch_end = t.last, lease_acquired_at = clock_timestamp(),
    lease_expires_at = clock_timestamp() + make_interval(secs => t.lease_seconds), not_before = NULL,
    -- Reset the retry count if retention has deleted the message that it was counting. That message is the first of the
    -- previous delivery, or the one after the cursor if that is later.
    batch_retry_count =
      CASE WHEN t.first > greatest(c.committed + 1, c.attempt_start) THEN 0 ELSE c.batch_retry_count END,
    attempts = t.attempt, attempt_start = t.first, attempt_end = t.last
\if :counted
    , expired_ends = t.ends
\endif
  FROM candidates t WHERE c.ctid = t.address AND t.last IS NOT NULL)
SELECT ord, name, last_offset, committed, first, last, attempt, address IS NOT NULL AS locked,
  date_part('epoch', again_at - clock_timestamp()) AS wait_seconds
\if :counted
  , expiries, is_suspect, is_blocked, is_first, exhausted_lease
\endif
FROM candidates
