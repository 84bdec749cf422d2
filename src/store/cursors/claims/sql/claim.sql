-- The general claim: takes the leases that `queen.plan_claim` chooses for many pops, and returns that function's rows.
-- Only a row with `committed` was leased; another transaction has locked the cursors of other planned leases.
-- No cursor may occur twice.
--
-- The first two arrays hold the candidates of all pops, and `ord` counts them. The others have one element per pop,
-- whose candidates are those from `starts` to `ends`.
--
--   $1 partition_ids bigint[]     $2 lease_ids uuid[]          $3 starts int[]              $4 ends int[]
--   $5 group_ids int[]            $6 messages_max bigint[]     $7 partitions_max bigint[]   $8 conflating boolean[]
--   $9 delay_seconds int[]        $10 window_seconds int[]     $11 window_messages bigint[] $12 deliveries_max int[]
--   $13 takes_suspect boolean[]   $14 by_label boolean[]       $15 lease_seconds float8[]
WITH planned AS (
  SELECT pop, ($3::int[])[pop] + nth - 1 AS ord, plan.*
  FROM generate_series(1, cardinality($3::int[])) pop,
    queen.plan_claim(($5::int[])[pop], ($1::bigint[])[$3[pop]:($4::int[])[pop]], ($2::uuid[])[$3[pop]:$4[pop]],
      ($6::bigint[])[pop], ($7::bigint[])[pop], ($8::boolean[])[pop], ($9::int[])[pop], ($10::int[])[pop],
      ($11::bigint[])[pop], ($12::int[])[pop], ($13::boolean[])[pop], ($14::boolean[])[pop]) plan),
-- Locks exactly the row version that was read. A cursor that a seek or an ack has moved since then counts as locked.
locked AS MATERIALIZED (
  SELECT p.*, c.* FROM planned p LEFT JOIN LATERAL (
    SELECT committed,
      -- The deliveries before a delay do not make a message stuck, because the application has asked for the next one.
      CASE WHEN attempt_start = p.first THEN CASE WHEN not_before IS NOT NULL AND attempts > batch_retry_count
        THEN attempts - batch_retry_count ELSE excused_attempts END END AS excused
    FROM queen.log_consumers WHERE p.kind IN ('lease', 'alone') AND ctid = p.address AND xmin = p.version
    FOR NO KEY UPDATE SKIP LOCKED) c ON true),
leased AS (
  UPDATE queen.log_consumers c
  SET worker_id = $2[l.ord], batch_end = l.last, lease_acquired_at = clock_timestamp(),
    lease_expires_at = clock_timestamp() + make_interval(secs => ($15::float8[])[l.pop]), not_before = NULL,
    attempts = l.attempt, attempt_start = l.first, attempt_end = l.last, excused_attempts = l.excused,
    batch_retry_count = l.retries, expired_ends = l.ends
  FROM locked l WHERE c.ctid = l.address AND l.committed IS NOT NULL
  RETURNING c.partition_id, c.worker_id, c.lease_expires_at),
listed AS (
  INSERT INTO queen.leases AS l
  SELECT worker_id, array_agg(partition_id), max(lease_expires_at) FROM leased WHERE queen.is_listed_lease(worker_id) GROUP BY worker_id
  ON CONFLICT (id) DO UPDATE SET partition_ids = l.partition_ids || excluded.partition_ids, expires_at = greatest(l.expires_at, excluded.expires_at))
SELECT ord, kind, partition_name, committed, first, last, has_more, attempt, excused, expired_lease,
  date_part('epoch', held_until - clock_timestamp()) AS wait_seconds
FROM locked
