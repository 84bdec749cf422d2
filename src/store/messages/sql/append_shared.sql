-- Like `append_guarded.sql`, but locks the partitions, and stores a segment later than expected if other writers have
-- appended (`shared.rs`). It also registers emptied partitions for retention.
--
--   As in `append_guarded.sql`:
--     $1 partition_ids   $2 partition_ctids   $3 base_offsets   $4 message_counts   $5 expected_last_writes
--     $6 last_ids        $7 payload_bytes     $8 frames         $9 hashes           $10 dated_from   $11 dated_until
--     $12 not_before     $13 queue_ids        $14 dedup_window_seconds              $15 encryption_enabled
--     $16 group_ids      $17 cursor_ctids     $18 lease_ids     $19 lease_counts    $20 lease_seconds
--   Per segment:
--     $21 first_ids uuid[]          $22 shifts_max bigint[]
WITH guarded AS (
  SELECT * FROM queen.append_shared($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $21, $22, NULL))
SELECT ($1::bigint[])[nth] AS id, address::text, statement_timestamp() AS clock, NULL::int AS attempt,
  ($3::bigint[])[nth] + shift AS base, shift, stored_at, previous_at, other_hashes, other_dated
FROM guarded
UNION ALL
SELECT id, address, statement_timestamp(), attempt, NULL, NULL, NULL, NULL, NULL, NULL
FROM queen.hand_over($1, $3, $16::int[], $17::text[], $18::uuid[], $19::int[], $20::float8[],
  ARRAY (SELECT nth FROM guarded), ARRAY (SELECT shift FROM guarded))
WHERE cardinality($16) > 0
