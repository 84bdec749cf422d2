-- `append_guarded.sql` with all optional steps. It registers emptied partitions for retention, creates partitions, and
-- stores messages from `queen.push`. That statement is separate because PostgreSQL initializes even the unused parts of a
-- plan on each execution, which here adds a seventh to the smallest append.
--
--   As in `append_guarded.sql`:
--     $1 partition_ids   $2 partition_ctids   $3 base_offsets   $4 message_counts   $5 expected_last_writes
--     $6 last_ids        $7 payload_bytes     $8 frames         $9 hashes           $10 dated_from   $11 dated_until
--     $12 not_before     $13 queue_ids        $14 dedup_window_seconds              $15 encryption_enabled
--     $16 group_ids      $17 cursor_ctids     $18 lease_ids     $19 lease_counts    $20 lease_seconds
--   $21 follows_staged boolean (see `queen.expected_queues`)
--   Per segment, NULL unless the partition is new. The arrays are empty if none is:
--     $22 new_queue_ids int[]       $23 new_partition_names text[]
--   Per message, the oldest writer first. The arrays are empty unless the messages are from `queen.push`:
--     $24 staged_ids bigint[]       $25 writers text[]           $26 staged_partition_ids bigint[]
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
        FROM queen.expected_queues($13::int[], $14::int[], $15::boolean[], $21::boolean) q
        WHERE cardinality($25::text[]) = 0 OR queen.skips_no_staged(q.id, $25[1]::xid8)) AS queues
    FROM (
      SELECT generate_subscripts($1::bigint[], 1), unnest($1), unnest($2::text[])::tid, unnest($8::bytea[]), unnest($9::bytea[])
    ) AS u (nth, partition_id, hint, frames, hashes)
    OFFSET 0) n
  WHERE p.ctid = n.address
    AND p.last_offset = n.base - 1 AND p.last_write_at = ($5::timestamptz[])[nth]
    AND statement_timestamp() >= $12
    AND cardinality($13) = cardinality(n.queues)
    AND (p.queue_id = ANY (n.queues) OR NOT queen.has_staged(p.queue_id, p.name))
  RETURNING nth, p.id, n.base, p.ctid AS address, p.last_write_at AS at, n.frames, n.hashes,
    CASE WHEN queen.needs_listing(p, n.base) THEN p END AS unlisted),
segments AS (
  INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
  SELECT id, base, at, $4[nth], ($7::int[])[nth], frames FROM guarded),
txns AS (
  INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
  SELECT id, base, at, hashes, at BETWEEN ($10::timestamptz[])[nth] AND ($11::timestamptz[])[nth] FROM guarded)
-- The branches run in order, so partitions are locked first, and then staged messages, new keys and cursors. The two
-- subqueries of the first branch are true, and run at most once.
SELECT id, address::text, statement_timestamp() AS clock, NULL::int AS attempt FROM guarded
WHERE (unlisted IS NULL OR (SELECT queen.list_by_age(ARRAY (SELECT unlisted FROM guarded), ARRAY (SELECT base FROM guarded))))
  AND (cardinality($25) = 0 OR (SELECT queen.delete_stored($24::bigint[], $25, $26::bigint[], ARRAY (SELECT id FROM guarded))))
UNION ALL
SELECT id, address, statement_timestamp(), NULL
FROM queen.append_new($1, $3, $4, $7, $8, $9, $10, $11, $13, $14, $15, $21, $22::int[], $23::text[])
WHERE cardinality($22) > 0
UNION ALL
SELECT id, address, statement_timestamp(), attempt
FROM queen.hand_over($1, $3, $16::int[], $17::text[], $18::uuid[], $19::int[], $20::float8[], ARRAY (SELECT nth FROM guarded), NULL)
WHERE cardinality($16) > 0
