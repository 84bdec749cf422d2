-- Sums the partitions of each queue, and finds the candidates for its count: all partitions, or if its mark holds, those that were
-- unfinished or have been written since. While consumers keep up, nearly all written partitions are finished again. A *sieve* removes those
-- with one lookup for each group, which costs a fraction of their count. `finished` has what each group's cursors there say about its activity.
--
-- $1 int[]   the queues
-- $2 bigint  reads at most this many partitions of each
-- $3 bool    whether the queues are believed to be small
-- $4 bool    whether dead row versions have piled up
-- $5 bool    whether marks may be used
-- $6 bigint  sieves at most this many pairs of partition and group
SELECT q.id AS queue_id, coalesce(m.changes, 0) AS changes, coalesce(m.edits, 0) AS edits, b.basis, b.groups, h.horizon,
  k.age_max IS NOT NULL AS is_incremental, CASE WHEN k.age_max IS NOT NULL THEN m.full_pass_at END AS full_pass_at,
  s.partitions, coalesce(s.last_offsets + s.partitions - coalesce(s.initial_offsets, 0), 0)::bigint AS appended,
  coalesce(s.log_starts - coalesce(s.initial_offsets, 0), 0)::bigint AS evicted, s.last_write_at, n.written, n.pairs, f.finished,
  -- The join takes as long for a page as eight lookups take.
  CASE WHEN $3 OR CASE WHEN n.sieves THEN b.groups * (cardinality(f.kept) + cardinality(m.unfinished)) ELSE n.pairs END
      <= 8 * (z.partition_pages + z.cursor_pages) THEN ARRAY (
    SELECT DISTINCT unnest(CASE WHEN k.age_max IS NULL THEN s.ids WHEN n.sieves THEN f.kept || m.unfinished
      ELSE ARRAY (SELECT unnest(s.written[:][1:1])) || m.unfinished END) ORDER BY 1) END AS candidates
FROM (SELECT pg_relation_size('queen.log_partitions') / 8192 AS partition_pages,
        pg_relation_size('queen.log_consumers') / 8192 AS cursor_pages OFFSET 0) z
CROSS JOIN (SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS horizon OFFSET 0) h
CROSS JOIN unnest($1::int[]) AS u (id)
CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = u.id OFFSET 0) q
LEFT JOIN LATERAL (SELECT * FROM queen.censuses WHERE queue_id = q.id OFFSET 0) m ON true
CROSS JOIN queen.census_basis(q) b
CROSS JOIN LATERAL (
  -- A row's xmin has 32 bits, so a mark expires long before they wrap around.
  SELECT CASE WHEN $5 AND NOT $3 AND m.basis = b.basis AND m.unfinished IS NOT NULL AND h.horizon - m.horizon < 1000000000
      AND statement_timestamp() BETWEEN m.counted_at AND m.full_pass_at THEN age(m.horizon::text::xid8::xid) END AS age_max,
    (SELECT partitions > 8 * z.partition_pages FROM queen.stats WHERE queue_id = q.id) IS TRUE AS fills_table OFFSET 0) k
-- `written` pairs each id with its last stored offset. A frozen row keeps its xmin, which can have any age. At worst it is counted needlessly.
CROSS JOIN LATERAL (
  SELECT count(*), sum(last_offset), sum(log_start), sum(initial_offset),
    max(last_write_at) FILTER (WHERE last_offset >= coalesce(initial_offset, 0)), array_agg(id) FILTER (WHERE k.age_max IS NULL),
    array_agg(ARRAY[id, CASE WHEN last_offset >= log_start THEN last_offset ELSE -1 END])
      FILTER (WHERE age(writer) <= k.age_max AND age(writer) >= 0)
  FROM (
    SELECT id, last_offset, log_start, initial_offset, last_write_at, NULL::xid AS writer FROM queen.descending_page(q.id, NULL, $2, $4) WHERE $3
    UNION ALL
    SELECT id, last_offset, log_start, initial_offset, last_write_at, xmin FROM queen.log_partitions
    WHERE NOT $3 AND NOT k.fills_table AND queue_id = q.id
    UNION ALL
    SELECT id, last_offset, log_start, initial_offset, last_write_at, xmin FROM queen.log_partitions
    WHERE NOT $3 AND k.fills_table AND queue_id + 0 = q.id
    LIMIT $2) p) s (partitions, last_offsets, log_starts, initial_offsets, last_write_at, ids, written)
CROSS JOIN LATERAL (
  SELECT written, pairs, k.age_max IS NOT NULL AND b.groups > 0 AND pairs <= least($6, 32 * (z.partition_pages + z.cursor_pages))
    AND (SELECT * FROM queen.unregistered_group(q.id)) IS NULL AS sieves
  FROM (SELECT coalesce(array_length(s.written, 1), 0)::bigint AS written) w, LATERAL (SELECT greatest(b.groups, 1)
    * CASE WHEN k.age_max IS NULL THEN s.partitions ELSE least(s.partitions, written + cardinality(m.unfinished)) END AS pairs) p OFFSET 0) n
CROSS JOIN LATERAL (
  WITH sieved AS MATERIALIZED (
    SELECT g.id, c.* FROM queen.consumer_groups g, LATERAL (
      SELECT array_agg(p.id) FILTER (WHERE p.last_stored > coalesce(c.committed, -1) OR c.is_paused) AS kept,
        max(c.delivered_at) AS delivered_at, bool_or(c.has_consumed) AS has_consumed
      FROM (SELECT unnest(s.written[:][1:1]) AS id, unnest(s.written[:][2:2]) AS last_stored) p LEFT JOIN LATERAL (
        SELECT committed, w.is_paused, queen.consumed(c) > 0 AS has_consumed,
          CASE WHEN w.leased_until IS NULL THEN coalesce(handed_at, lease_acquired_at) END AS delivered_at
        FROM queen.log_consumers c, queen.cursor_wait(c, q.ordered, statement_timestamp()) w
        WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c ON true) c
    WHERE n.sieves AND g.queue_id + 0 = q.id AND g.mode IS NOT NULL)
  SELECT ARRAY (SELECT unnest(kept) FROM sieved) AS kept,
    (SELECT jsonb_object_agg(id, jsonb_build_object('delivered_at', delivered_at, 'has_consumed', has_consumed)) FROM sieved) AS finished
  OFFSET 0) f
