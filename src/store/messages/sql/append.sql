-- Stores one segment per partition in a single autocommit statement, if the partition is still as the broker expects.
-- Returns a row for each partition that was written. `row_addresses.rs` explains the lookups by `ctid`.
--
-- Six variables select the variant (`append_statements.rs`). `registers` excludes `shared`. `registers` and `lists` need `hands_over`.
--   `hands_over`  Also leases the new messages to waiting pops, and returns a row with `attempt` set for each lease.
--   `lists`       Also writes the row of `queen.leases` for each lease whose id can cover several partitions.
--   `registers`   Also accepts partitions that are new or that retention has emptied, and registers them for retention.
--                 The guard of a new partition is that its name is still free.
--   `shared`      Stores a segment later than expected if other writers have appended (`shared.rs`). It also accepts
--                 partitions that retention has emptied.
--   `staged`      Stores messages from `queen.push`, and deletes their staged rows. It excludes the others.
--   `follow_ups`  Treats unordered queues like ordered ones, whose partitions are not written while they have staged
--                 messages. It excludes `shared`.
--
--   Per segment, sorted by partition id:
--     $1 partition_ids bigint[]   $2 partition_ctids text[] (hints, may be NULL)
--     $3 base_offsets bigint[]    $4 message_counts int[]      $5 expected_last_writes timestamptz[]
--     $6 last_ids uuid[]          $7 payload_bytes int[]       $8 frames bytea[]        $9 hashes bytea[]
--     $10 dated_from timestamptz[]  $11 dated_until timestamptz[] (the commit times that fit the ids' timestamps)
--   $12 not_before timestamptz (the earliest time that the database's clock may show)
--   Per queue, as the broker expects it:
--     $13 queue_ids int[]         $14 dedup_window_seconds int[]   $15 encryption_enabled boolean[]
--
-- If `hands_over`:
--   Per segment, NULL where no pop is waiting:
--     $16 group_ids int[]         $17 cursor_ctids text[]      $18 lease_ids uuid[]
--     $19 batch_ends bigint[]     $20 lease_seconds float8[]
--
-- If `registers`:
--   Per segment, NULL unless the partition is new, in which case $5 is NULL:
--     $21 queue_ids int[]         $22 partition_names text[]
--   $23 list_max bigint (the most partitions per row of `log_age_lists`)
--
-- If `shared`, and numbered from $16 unless `hands_over`:
--   Per segment:
--     $21 first_ids uuid[]        $22 shifts_max bigint[]
--   $23 list_max bigint (as above)
--
-- If `staged`:
--   $16 staged_ids bigint[]       $17 writers text[]           $18 oldest_writer text
--   $19 staged_partition_ids bigint[]
WITH guarded AS (
\if :shared
  SELECT s.*, ($1::bigint[])[nth] AS partition_id, ($3::bigint[])[nth] + shift AS base
  \if :hands_over
    , ($16::int[])[nth] AS group_id, ($17::text[])[nth]::tid AS cursor_ctid, ($18::uuid[])[nth] AS worker_id,
    ($19::bigint[])[nth] + shift AS batch_end, ($20::float8[])[nth] AS lease_seconds
  FROM queen.append_shared($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $21, $22, $23) s)
  \else
  FROM queen.append_shared($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18) s)
  \endif
\else
  UPDATE queen.log_partitions p
  SET last_offset = n.base + n.count - 1, last_id = n.last_id,
    last_write_at = greatest(statement_timestamp(), p.last_write_at),
    created_at = coalesce(p.created_at, p.last_write_at)
  FROM (
    SELECT u.*,
      coalesce(
        (SELECT ctid FROM queen.log_partitions
          WHERE ctid BETWEEN u.partition_ctid AND u.partition_ctid AND id + 0 = u.partition_id),
        (SELECT ctid FROM queen.log_partitions
          WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1)) AS address,
      -- The queues that still exist, are not blocked by a tenant move, and have the options that the broker expects.
      -- An id is negated if the queue has staged messages that could be overtaken.
      ARRAY (
  \if :staged
        SELECT id
  \else
        SELECT CASE WHEN
    \if :follow_ups
    \else
          ordered AND
    \endif
          EXISTS (SELECT FROM queen.staged_messages s WHERE s.tenant = q.tenant AND s.queue = q.name OFFSET 0) THEN -id ELSE id END
  \endif
        FROM queen.queues q WHERE id = ANY ($13::int[]) AND NOT fenced
          AND dedup_window_seconds = ($14::int[])[array_position($13, id)]
          AND encryption_enabled = ($15::boolean[])[array_position($13, id)]) AS queues
    FROM (
      SELECT unnest($1::bigint[]), unnest($2::text[])::tid, unnest($3::bigint[]), unnest($4::int[]),
        unnest($5::timestamptz[]), unnest($6::uuid[]), unnest($7::int[]), unnest($8::bytea[]), unnest($9::bytea[]),
        unnest($10::timestamptz[]), unnest($11::timestamptz[])
  \if :hands_over
        , unnest($16::int[]), unnest($17::text[])::tid, unnest($18::uuid[]), unnest($19::bigint[]), unnest($20::float8[])
  \endif
    ) AS u (partition_id, partition_ctid, base, count, written_at, last_id, bytes, frames, hashes, dated_from, dated_until
  \if :hands_over
      , group_id, cursor_ctid, worker_id, batch_end, lease_seconds
  \endif
    )
  \if :registers
    WHERE u.written_at IS NOT NULL
  \endif
    OFFSET 0) n
  WHERE p.ctid = n.address
    -- No other broker has appended. After a failover the offset could match by chance, so compare the time too.
    AND p.last_offset = n.base - 1 AND p.last_write_at = n.written_at
  \if :registers
  \else
    -- The partition is not empty. A push to an empty one must also register it for retention.
    AND p.last_offset >= greatest(p.log_start, p.txns_start)
  \endif
  \if :staged
    AND (SELECT bool_and(queen.skips_no_staged(queue, $18::text::xid8)) FROM unnest($13::int[]) queue)
  \endif
    -- The clock was not set back, which would bring older messages into the deduplication window.
    AND statement_timestamp() >= $12
    AND cardinality($13) = cardinality(n.queues)
    AND (p.queue_id = ANY (n.queues) OR NOT queen.has_staged(p.queue_id, p.name))
  RETURNING p.id, p.ctid AS address, p.last_write_at AS at, n.base, n.count, n.bytes, n.frames, n.hashes,
    coalesce(p.last_write_at BETWEEN n.dated_from AND n.dated_until, false) AS dated
  \if :hands_over
    , n.partition_id, n.group_id, n.cursor_ctid, n.worker_id, n.batch_end, n.lease_seconds
  \endif
  \if :registers
    , p.queue_id, p.log_start, p.txns_start
  \endif
  ),
  \if :registers
wanted AS MATERIALIZED (
  SELECT n.* FROM (SELECT unnest($1), unnest($21::int[]), unnest($22::text[]), unnest($3), unnest($4)) AS n (id, queue_id, name, base, count),
    -- Locks the queues against deletion. Waiting could deadlock with a transaction that waits for the partitions above.
    (SELECT ARRAY (
      SELECT CASE WHEN
    \if :follow_ups
    \else
        ordered AND
    \endif
        EXISTS (SELECT FROM queen.staged_messages s WHERE s.tenant = q.tenant AND s.queue = q.name OFFSET 0) THEN -id ELSE id END
      FROM queen.queues q WHERE id = ANY ($21) AND NOT fenced AND cardinality(array_positions($13, id)) = 1
        AND dedup_window_seconds = $14[array_position($13, id)] AND encryption_enabled = $15[array_position($13, id)]
      ORDER BY q.id FOR KEY SHARE SKIP LOCKED) AS queues OFFSET 0) k
  WHERE (queue_id = ANY (k.queues) OR -queue_id = ANY (k.queues) AND NOT queen.has_staged(queue_id, name))
    -- Turns off the trigger that searches for duplicate keys, which would otherwise run if no partition is new.
    AND (SELECT set_config('queen.locks_keys', 'on', true) <> '')),
-- Locks the partitions' keys and inserts those that do not exist yet. This is a copy of `insert_partitions!`.
made AS (
  INSERT INTO queen.log_partitions (id, queue_id, name, last_offset, log_start, txns_start, initial_offset, last_write_at,
    created_at) OVERRIDING SYSTEM VALUE
  SELECT DISTINCT ON (queue_id, name COLLATE "C") id, queue_id, name, base + count - 1, base, base, nullif(base, 0),
    statement_timestamp(), NULL::timestamptz
  FROM wanted
  WHERE (queue_id, name) NOT IN (
    SELECT k.* FROM (
      SELECT array_agg(queue_id) AS queues, array_agg(name) AS names, array_agg(id) AS ids, min(id), max(id) FROM wanted
    ) a, queen.lock_partition_keys(a.queues, a.names, a.ids, a.min, a.max) k)
  ORDER BY queue_id, name COLLATE "C" ON CONFLICT DO NOTHING
  RETURNING id, ctid AS address),
written AS MATERIALIZED (
  SELECT id, queue_id, base, count, bytes, frames, hashes, at, dated, log_start, txns_start FROM guarded
  UNION ALL
  SELECT id, queue_id, base, count, bytes, frames, hashes, statement_timestamp(),
    coalesce(statement_timestamp() BETWEEN dated_from AND dated_until, false), base, base
  FROM (SELECT unnest($1), unnest($21), unnest($3), unnest($4), unnest($7), unnest($8), unnest($9), unnest($10), unnest($11))
    AS n (id, queue_id, base, count, bytes, frames, hashes, dated_from, dated_until)
  -- `IS TRUE` makes this a hash lookup instead of a nested loop.
  WHERE (id IN (SELECT id FROM made)) IS TRUE),
-- Registers the partitions that had no segments (kind 0) or no hashes (kind 1).
listed AS (
  INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT kind, queue_id, statement_timestamp(), array_agg(id)
  FROM (
    SELECT kind, queue_id, id, (row_number() OVER (PARTITION BY kind, queue_id ORDER BY id) - 1) / $23::bigint AS nth
    FROM written JOIN (VALUES (0), (1)) AS k (kind) ON base <= CASE kind WHEN 0 THEN log_start ELSE txns_start END) e
  GROUP BY kind, queue_id, nth),
  \endif
segments AS (
  INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
  SELECT id, base, at, count, bytes, frames
  \if :registers
  FROM written),
  \else
  FROM guarded),
  \endif
txns AS (
  INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
  SELECT id, base, at, hashes, dated
  \if :registers
  FROM written)
  \else
  FROM guarded)
  \endif
\endif
\if :hands_over
, handed_over AS (
  UPDATE queen.log_consumers c
  SET worker_id = u.worker_id, batch_end = u.batch_end, lease_acquired_at = statement_timestamp(),
    lease_expires_at = clock_timestamp() + make_interval(secs => u.lease_seconds), not_before = NULL,
    attempts = queen.next_attempt(c), attempt_start = c.committed + 1, attempt_end = u.batch_end
  FROM (
    SELECT u.partition_id, u.base, u.worker_id, u.batch_end, u.lease_seconds,
      coalesce(
        (SELECT ctid FROM queen.log_consumers WHERE ctid BETWEEN u.cursor_ctid AND u.cursor_ctid
          AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id),
        (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
          AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)) AS cursor_row
    FROM guarded u
    WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
      WHERE id = ANY ($16) AND NOT conflation AND NOT fenced AND set_config('lock_timeout', '100ms', true) <> ''))
    OFFSET 0) u
  -- Lease only if the cursor is plain and has no row lock, and the group has completed all earlier messages.
  WHERE c.ctid = u.cursor_row AND (c.xmax = '0' OR c.xmax = c.xmin) AND queen.is_plain_cursor(c, u.worker_id) AND c.committed = u.base - 1
  RETURNING u.partition_id, c.ctid AS address, c.attempts
  \if :lists
    , c.worker_id, c.lease_expires_at),
lease_lists AS (
  INSERT INTO queen.leases (id, partition_ids, expires_at)
  SELECT worker_id, array_agg(partition_id), max(lease_expires_at) FROM handed_over
  WHERE queen.is_listed_lease(worker_id) GROUP BY worker_id
  \endif
  )
\endif
-- The branches run in order, so partitions are locked first, then new keys, and then cursors. The lock timeout is set
-- only for the cursors.
\if :shared
SELECT partition_id AS id, address::text, statement_timestamp() AS clock, NULL::int AS attempt,
  base, shift, stored_at, previous_at, other_hashes, other_dated
FROM guarded
\else
SELECT id, address::text, statement_timestamp() AS clock, NULL::int AS attempt FROM guarded
\endif
\if :staged
WHERE (SELECT queen.delete_staged(array_agg(s.id), array_agg(s.writer))
  FROM (SELECT unnest($16::bigint[]), unnest($17::text[]), unnest($19::bigint[])) AS s (id, writer, partition_id)
  WHERE (s.partition_id IN (SELECT id FROM guarded)) IS TRUE)
\endif
\if :registers
UNION ALL
SELECT id, address::text, statement_timestamp(), NULL FROM made
\endif
\if :hands_over
UNION ALL
SELECT partition_id, address::text, statement_timestamp(), attempts
  \if :shared
  , NULL, NULL, NULL, NULL, NULL, NULL
  \endif
FROM handed_over
\endif
