-- The fast path of pushes: stores one segment in each partition that is still as the broker expects, and that retention
-- already tracks. Returns a row for each partition that it wrote, and a row with `attempt` for each lease.
-- `row_addresses.rs` explains the lookups by `ctid`.
--
--   Per segment, sorted by partition id:
--     $1 partition_ids bigint[]     $2 partition_ctids text[] (hints, may be NULL)
--     $3 base_offsets bigint[]      $4 message_counts int[]      $5 expected_last_writes timestamptz[]
--     $6 last_ids uuid[]            $7 payload_bytes int[]       $8 frames bytea[]        $9 hashes bytea[]
--     $10 dated_from timestamptz[]  $11 dated_until timestamptz[] (the commit times that fit the ids' timestamps)
--   $12 not_before timestamptz (the earliest time that the database's clock may show)
--   Per queue, as the broker expects it:
--     $13 queue_ids int[]           $14 dedup_window_seconds int[]   $15 encryption_enabled boolean[]
--   Per segment, NULL where no pop is waiting. The arrays are empty if none is:
--     $16 group_ids int[]           $17 cursor_ctids text[]      $18 lease_ids uuid[]
--     $19 lease_counts int[]        $20 lease_seconds float8[]
WITH guarded AS (
  UPDATE queen.log_partitions p
  SET last_offset = p.last_offset + ($4::int[])[nth], last_id = ($6::uuid[])[nth],
    last_write_at = greatest(statement_timestamp(), p.last_write_at),
    created_at = coalesce(p.created_at, p.last_write_at)
  FROM (
    SELECT nth, ($3::bigint[])[nth] AS base, frames, hashes,
      coalesce(
        (SELECT ctid FROM queen.log_partitions WHERE ctid BETWEEN u.hint AND u.hint AND id + 0 = u.partition_id),
        (SELECT ctid FROM queen.log_partitions
          WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1)) AS address,
      ARRAY (
        SELECT CASE WHEN NOT q.has_staged THEN q.id END
        FROM queen.expected_queues($13::int[], $14::int[], $15::boolean[], NULL) q) AS queues
    FROM (
      SELECT generate_subscripts($1::bigint[], 1), unnest($1), unnest($2::text[])::tid, unnest($8::bytea[]), unnest($9::bytea[])
    ) AS u (nth, partition_id, hint, frames, hashes)
    OFFSET 0) n
  WHERE p.ctid = n.address
    -- No other broker has appended. After a failover the offset could match by chance, so compare the time too.
    AND p.last_offset = n.base - 1 AND p.last_write_at = ($5::timestamptz[])[nth]
    -- The clock was not set back, which would bring older messages into the deduplication window.
    AND statement_timestamp() >= $12
    -- All queues are as expected, and the segment overtakes no message from `queen.push`.
    AND cardinality($13) = cardinality(n.queues)
    AND (p.queue_id = ANY (n.queues) OR NOT queen.has_staged(p.queue_id, p.name))
    AND NOT queen.needs_listing(p, n.base)
  RETURNING nth, p.id, n.base, p.ctid AS address, p.last_write_at AS at, n.frames, n.hashes),
segments AS (
  INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
  SELECT id, base, at, $4[nth], ($7::int[])[nth], frames FROM guarded),
txns AS (
  INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
  SELECT id, base, at, hashes, at BETWEEN ($10::timestamptz[])[nth] AND ($11::timestamptz[])[nth] FROM guarded)
-- The branches run in order, so partitions are locked before cursors.
SELECT id, address::text, statement_timestamp() AS clock, NULL::int AS attempt FROM guarded
UNION ALL
SELECT id, address, statement_timestamp(), attempt
FROM queen.hand_over($1, $3, $16::int[], $17::text[], $18::uuid[], $19::int[], $20::float8[], ARRAY (SELECT nth FROM guarded), NULL)
WHERE cardinality($16) > 0
