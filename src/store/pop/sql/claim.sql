-- Leases messages for many pops. The arrays have one element per candidate partition, and the result has one row per
-- candidate, in any order. No cursor may occur twice. `claims.rs` explains the seven variants of this statement.
--
--   $1 partition_ids bigint[]     $2 lease_ids uuid[]          $3 group_ids int[]
--   $4 requests int[] (the pop that each candidate belongs to)
--   $5 messages_max bigint[]      $6 partitions_max bigint[]   (both apply to the whole pop)
--   $7 lease_seconds float8[]     $8 conflating boolean[]
WITH candidates AS MATERIALIZED (
  SELECT u.ord, u.worker_id, u.lease_seconds, p.name, p.last_offset, c.committed, f.first, l.address,
    CASE WHEN c.attempt_start = f.first THEN c.attempts + 1 ELSE 1 END AS attempt,
    coalesce(f.held_until, h.next_visible_at) AS again_at,
    -- The last offset to lease. NULL if the cursor is unavailable, or if earlier partitions have filled the pop.
    CASE
      WHEN l.address IS NULL OR x.exhausted_lease IS NOT NULL OR count(l.address) OVER before >= u.partitions_max
        OR coalesce(sum(l.available) OVER before, 0) >= u.messages_max THEN NULL
      WHEN u.conflating THEN v.visible_end
      WHEN x.is_suspect THEN f.first
      ELSE least(v.visible_end, f.first - 1 + u.messages_max - coalesce(sum(l.available) OVER before, 0))
    END AS last
  FROM (
    SELECT unnest($1::bigint[]) AS partition_id, unnest($2::uuid[]) AS worker_id, unnest($3::int[]) AS group_id,
      unnest($4::int[]) AS request, unnest($5::bigint[]) AS messages_max, unnest($6::bigint[]) AS partitions_max,
      unnest($7::float8[]) AS lease_seconds, unnest($8::boolean[]) AS conflating,
      generate_series(1, cardinality($1)) AS ord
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
    SELECT ctid, xmin, committed, attempts, attempt_start, attempt_end,
      CASE WHEN worker_id IS NOT NULL AND lease_expires_at > statement_timestamp() THEN lease_expires_at
        WHEN handed_out IS NOT NULL THEN statement_timestamp() + interval '100 milliseconds'
                    WHEN not_before > statement_timestamp() THEN not_before END AS held_until
    FROM queen.log_consumers
    WHERE partition_id = u.partition_id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true
  -- `v`, `h` and `x` do real work only in the variants for delays and `maxDeliveries`. Here they cost nothing.
  CROSS JOIN LATERAL (SELECT p.last_offset) v (visible_end)
  CROSS JOIN LATERAL (SELECT NULL::timestamptz AS next_visible_at, NULL::timestamptz AS window_end) h
  CROSS JOIN LATERAL (
    SELECT greatest(c.committed + 1, p.log_start) AS first,
      coalesce(c.held_until, CASE WHEN h.window_end > statement_timestamp() THEN h.window_end END) AS held_until) f
  CROSS JOIN LATERAL (SELECT false AS is_suspect, NULL::uuid AS exhausted_lease) x
  -- Locks exactly the row version that was read. A cursor that a seek or an ack has moved since then counts as locked.
  LEFT JOIN LATERAL (
    SELECT ctid AS address, CASE WHEN x.is_suspect THEN u.messages_max::int WHEN u.conflating THEN 1
      ELSE least(v.visible_end - f.first + 1, u.messages_max)::int END AS available
    FROM queen.log_consumers WHERE ctid = c.ctid AND xmin = c.xmin AND f.held_until IS NULL AND v.visible_end >= f.first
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
  FROM candidates t WHERE c.ctid = t.address AND t.last IS NOT NULL)
SELECT ord, name, last_offset, committed, first, last, attempt, address IS NOT NULL AS locked,
  date_part('epoch', again_at - clock_timestamp()) AS wait_seconds
FROM candidates
