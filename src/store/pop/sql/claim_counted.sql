-- Leases messages like `claim.sql`, whose comments also apply here, and enforces the queue option `maxDeliveries`.
--
--   $1 partition_ids bigint[]     $2 lease_ids uuid[]          $3 group_ids int[]
--   $4 requests int[] (the pop that each candidate belongs to)
--   $5 messages_max bigint[]      $6 partitions_max bigint[]   (both apply to the whole pop)
--   $7 lease_seconds float8[]     $8 conflating boolean[]
--   $9 deliveries_max int[]       $10 takes_suspect boolean[]  $11 by_label boolean[]
WITH candidates AS MATERIALIZED (
  SELECT u.ord, u.worker_id, u.lease_seconds, p.name, p.last_offset, c.committed, f.first, l.address,
    x.*, greatest(CASE WHEN c.attempt_start = f.first THEN c.attempts + 1 ELSE 1 END, x.expiries + 1) AS attempt,
    coalesce(f.held_until, h.next_visible_at) AS again_at,
    b.is_blocked,
    -- An earlier partition without a cursor also goes first. A follow-up statement leases it.
    u.takes_suspect AND count(*) FILTER (WHERE l.address IS NOT NULL OR c.ctid IS NULL) OVER before = 0 AS is_first,
    CASE
      WHEN l.address IS NULL OR x.exhausted_lease IS NOT NULL OR count(l.address) OVER before >= u.partitions_max
        OR coalesce(sum(l.available) OVER before, 0) >= u.messages_max THEN NULL
      -- A suspect must be the first and only lease of its pop. `admit_suspect` writes, so it is the last condition.
      WHEN x.is_suspect AND (NOT u.takes_suspect
        OR count(*) FILTER (WHERE l.address IS NOT NULL OR c.ctid IS NULL) OVER before > 0) THEN NULL
      WHEN CASE WHEN x.is_suspect
        THEN NOT queen.admit_suspect(u.group_id, u.partition_id, u.worker_id, x.is_last_chance, u.by_label) END THEN NULL
      WHEN u.conflating THEN v.visible_end
      WHEN x.is_suspect THEN f.first
      ELSE least(v.visible_end, f.first - 1 + u.messages_max - coalesce(sum(l.available) OVER before, 0))
    END AS last
  FROM (
    SELECT unnest($1::bigint[]) AS partition_id, unnest($2::uuid[]) AS worker_id, unnest($3::int[]) AS group_id,
      unnest($4::int[]) AS request, unnest($5::bigint[]) AS messages_max, unnest($6::bigint[]) AS partitions_max,
      unnest($7::float8[]) AS lease_seconds, unnest($8::boolean[]) AS conflating,
      generate_series(1, cardinality($1)) AS ord,
      unnest($9::int[]) AS deliveries_max,
      unnest($10::boolean[]) AS takes_suspect, unnest($11::boolean[]) AS by_label
    ORDER BY request, ord) u
  LEFT JOIN LATERAL (
    SELECT name, last_offset, log_start FROM queen.log_partitions
    WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1) p ON true
  LEFT JOIN LATERAL (
    SELECT id FROM queen.consumer_groups
    WHERE id = u.group_id AND conflation = u.conflating
      AND (NOT fenced OR queen.check_queue(queue_id)) OFFSET 0) g ON true
  LEFT JOIN LATERAL (
    SELECT ctid, xmin, committed, attempts, attempt_start, attempt_end,
      worker_id, batch_end, expired_ends,
      CASE WHEN worker_id IS NOT NULL AND lease_expires_at > statement_timestamp() THEN lease_expires_at
        WHEN handed_out IS NOT NULL THEN statement_timestamp() + interval '100 milliseconds'
                    WHEN not_before > statement_timestamp() THEN not_before END AS held_until
    FROM queen.log_consumers
    WHERE partition_id = u.partition_id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true
  CROSS JOIN LATERAL (SELECT p.last_offset) v (visible_end)
  CROSS JOIN LATERAL (SELECT NULL::timestamptz AS next_visible_at, NULL::timestamptz AS window_end) h
  CROSS JOIN LATERAL (
    SELECT greatest(c.committed + 1, p.log_start) AS first,
      coalesce(c.held_until, CASE WHEN h.window_end > statement_timestamp() THEN h.window_end END) AS held_until) f
  -- Counts how often the next message's lease has expired. `expired_ends` holds the last offset of each expired lease,
  -- and is extended when a new lease replaces one. `e.ends` keeps the entries whose lease included the next message.
  -- With conflation only a lease's last message is delivered, so it keeps the entries equal to the latest one.
  --
  -- An expiry does not show which message crashed the consumer, so a message is delivered alone (`is_suspect`) for its
  -- last two deliveries, but never for its first. It is dead-lettered only after a lease that held nothing else. A
  -- lease id whose 16th character is 8 or higher may cover several partitions, which `queen.leases` lists. That row is
  -- purged an hour after the lease ends, and one more expiry is then required.
  CROSS JOIN LATERAL (SELECT e.ends, e.expiries, e.expiries + 1 >= u.deliveries_max AS is_last_chance,
      true AND e.expiries >= greatest(u.deliveries_max - 2, 1)
        AND (u.conflating OR queen.hidden_offsets(u.partition_id, u.group_id, f.first, f.first) = '{}') AS is_suspect,
      CASE WHEN e.expiries >= greatest(u.deliveries_max, 1)
        AND c.batch_end = n.next AND (u.conflating OR c.attempt_start = c.batch_end)
        AND (substr(c.worker_id::text, 16, 1) < '8' COLLATE "C" OR coalesce(
          (SELECT partition_ids = ARRAY[u.partition_id] FROM queen.leases WHERE id = c.worker_id),
          e.expiries > u.deliveries_max)) THEN c.worker_id END AS exhausted_lease
    FROM (SELECT CASE WHEN c.worker_id IS NOT NULL THEN c.batch_end END AS expired_end) o,
      LATERAL (SELECT greatest(f.first, CASE WHEN u.conflating
        THEN coalesce(o.expired_end, c.expired_ends[cardinality(c.expired_ends)]) END) AS next) n,
      LATERAL (SELECT array_agg(lease_end) AS ends, count(*)::int AS expiries
        FROM unnest(c.expired_ends || o.expired_end) AS lease_end
        WHERE u.deliveries_max > 0 AND lease_end >= n.next) e OFFSET 0) x
  -- A suspect that waits for another suspect's lease is not locked, and so takes nothing from the pop's limits.
  CROSS JOIN LATERAL (SELECT CASE WHEN x.is_suspect AND x.exhausted_lease IS NULL AND f.held_until IS NULL
    THEN queen.is_suspect_blocked(u.group_id, x.is_last_chance, u.by_label) ELSE false END AS is_blocked OFFSET 0) b
  LEFT JOIN LATERAL (
    SELECT ctid AS address, CASE WHEN x.is_suspect THEN u.messages_max::int WHEN u.conflating THEN 1
      ELSE least(v.visible_end - f.first + 1, u.messages_max)::int END AS available
    FROM queen.log_consumers WHERE ctid = c.ctid AND xmin = c.xmin AND f.held_until IS NULL AND v.visible_end >= f.first
      AND NOT b.is_blocked
    FOR NO KEY UPDATE SKIP LOCKED) l ON true
  WINDOW before AS (PARTITION BY u.request ORDER BY u.ord ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)),
claimed AS (
  UPDATE queen.log_consumers c
  SET worker_id = t.worker_id, batch_end = t.last, lease_acquired_at = clock_timestamp(),
    lease_expires_at = clock_timestamp() + make_interval(secs => t.lease_seconds), not_before = NULL,
    batch_retry_count =
      CASE WHEN t.first > greatest(c.committed + 1, c.attempt_start) THEN 0 ELSE c.batch_retry_count END,
    attempts = t.attempt, attempt_start = t.first, attempt_end = t.last,
    expired_ends = t.ends
  FROM candidates t WHERE c.ctid = t.address AND t.last IS NOT NULL)
SELECT ord, name, last_offset, committed, first, last, attempt, address IS NOT NULL AS locked,
  date_part('epoch', again_at - clock_timestamp()) AS wait_seconds,
  expiries, is_suspect, is_blocked, is_first, exhausted_lease
FROM candidates
