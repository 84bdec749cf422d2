-- Stores one segment per partition in a single autocommit statement, if the partition is still as the broker expects.
-- Returns a row for each partition that was written. `row_addresses.rs` explains the lookup by `ctid`.
--
--   Per segment, sorted by partition id:
--     $1 partition_ids bigint[]   $2 partition_ctids text[] (hints, may be NULL)
--     $3 base_offsets bigint[]    $4 message_counts int[]      $5 expected_last_writes timestamptz[]
--     $6 last_ids uuid[]          $7 payload_bytes int[]       $8 frames bytea[]        $9 hashes bytea[]
--     $10 dated_from timestamptz[]  $11 dated_until timestamptz[] (the commit times that fit the ids' timestamps)
--   $12 not_before timestamptz (the earliest time that the database's clock may show)
--   Per queue, as the broker expects it:
--     $13 queue_ids int[]         $14 dedup_window_seconds int[]   $15 encryption_enabled boolean[]
WITH guarded AS (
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
          WHERE id BETWEEN u.partition_id AND u.partition_id ORDER BY id DESC LIMIT 1)) AS address
    FROM (
      SELECT unnest($1::bigint[]), unnest($2::text[])::tid, unnest($3::bigint[]), unnest($4::int[]),
        unnest($5::timestamptz[]), unnest($6::uuid[]), unnest($7::int[]), unnest($8::bytea[]), unnest($9::bytea[]),
        unnest($10::timestamptz[]), unnest($11::timestamptz[])
    ) AS u (partition_id, partition_ctid, base, count, written_at, last_id, bytes, frames, hashes,
      dated_from, dated_until)
    OFFSET 0) n
  WHERE p.ctid = n.address
    -- No other broker has appended. After a failover the offset could match by chance, so compare the time too.
    AND p.last_offset = n.base - 1 AND p.last_write_at = n.written_at
    -- The partition is not empty. A push to an empty one must also register it for retention, which this omits.
    AND p.last_offset >= greatest(p.log_start, p.txns_start)
    -- The clock was not set back, which would bring older messages into the deduplication window.
    AND statement_timestamp() >= $12
    -- Every queue still exists, is not blocked by a tenant move, and has the options that the broker expects.
    AND cardinality($13::int[]) = cardinality(ARRAY (
      SELECT 1 FROM queen.queues WHERE id = ANY ($13) AND NOT fenced
        AND dedup_window_seconds = ($14::int[])[array_position($13, id)]
        AND encryption_enabled = ($15::boolean[])[array_position($13, id)]))
  RETURNING p.id, p.ctid AS address, p.last_write_at AS at, n.base, n.count, n.bytes, n.frames, n.hashes,
    coalesce(p.last_write_at BETWEEN n.dated_from AND n.dated_until, false) AS dated),
segments AS (
  INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
  SELECT id, base, at, count, bytes, frames FROM guarded),
txns AS (
  INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
  SELECT id, base, at, hashes, dated FROM guarded)
SELECT id, address::text, statement_timestamp() AS clock, NULL::int AS attempt FROM guarded
