-- Reads what a guarded append must know, without locks: each partition's row, its queue's options, and the hashes in
-- its deduplication window. All of them come from one snapshot, so the hashes end exactly at `last_offset`.
--
-- Returns one row per row of hashes, and at least one per partition unless its queue is deleted or fenced. A missing
-- partition gets an unused id, no `address`, and the offset before its queue's `initial_offset`. `has_hashes` is false if
-- hashes were left out.
--
--   $1 queue_ids int[]            $2 partition_names text[]
--   $3 from_offsets bigint[] (the first offset whose hash is wanted, or NULL for no hashes)
--   $4 hashes_max bigint (per partition)     $5 slack_seconds float8 (added to the window)
SELECT u.ord, u.partition_id, u.address::text, u.dedup_window_seconds, u.encryption_enabled,
  coalesce(u.last_offset, u.initial_offset - 1) AS last_offset, u.has_data,
  u.last_write_at, u.last_id, statement_timestamp() AS clock, coalesce(u.last_offset - f.first < $4, false) AS has_hashes,
  t.base_offset, t.created_at, t.hashes, t.dated
FROM (
  SELECT k.ord, q.*, p.address, p.last_offset, p.last_write_at, p.last_id,
    -- The sequence need not wait for the disk, because the commit that uses the id will.
    coalesce(p.id, CASE WHEN set_config('synchronous_commit', 'off', true) <> ''
      THEN nextval('queen.log_partitions_id_seq') END) AS partition_id,
    coalesce(p.has_data, false) AS has_data,
    CASE WHEN k.from_offset < p.txns_start THEN p.txns_start ELSE k.from_offset END AS from_offset,
    statement_timestamp() - make_interval(secs => q.dedup_window_seconds + $5::float8) AS since
  FROM (SELECT unnest($1::int[]), unnest($2::text[]), unnest($3::bigint[]), generate_series(1, cardinality($1)))
    AS k (queue_id, name, from_offset, ord)
  CROSS JOIN LATERAL (
    SELECT dedup_window_seconds, encryption_enabled, initial_offset FROM queen.queues
    WHERE id = k.queue_id AND NOT fenced OFFSET 0) q
  LEFT JOIN LATERAL (
    SELECT ctid AS address, id, last_offset, txns_start, last_write_at, last_id, NOT queen.needs_listing(p, last_offset + 1) AS has_data
    FROM queen.log_partitions p WHERE queue_id = k.queue_id AND name BETWEEN k.name AND k.name ORDER BY name DESC LIMIT 1) p ON true
  OFFSET 0) u
CROSS JOIN LATERAL (
  SELECT CASE
    WHEN u.dedup_window_seconds = 0 THEN NULL
    WHEN u.last_write_at < u.since THEN u.last_offset + 1
    WHEN u.last_offset - u.from_offset < 64 THEN u.from_offset
    -- Hashes can be kept much longer than the window.
    WHEN u.last_offset >= u.from_offset THEN (SELECT * FROM queen.first_since(u.partition_id, u.from_offset, u.last_offset, u.since))
  END AS first OFFSET 0) f
LEFT JOIN LATERAL (
  SELECT t.base_offset, t.created_at, t.hashes, t.dated FROM queen.log_txns t
  WHERE u.last_offset - f.first BETWEEN 0 AND $4::bigint - 1
    AND t.partition_id = u.partition_id AND t.base_offset >= f.first AND t.created_at >= u.since OFFSET 0) t ON true
