-- Sums the partitions of each queue, and finds the candidates for its count: all partitions, or if its mark holds, those that were
-- unfinished or have been written since.
--
-- $1 int[]   the queues
-- $2 bigint  reads at most this many partitions of each
-- $3 bool    whether the queues are believed to be small
-- $4 bool    whether dead row versions have piled up
-- $5 bool    whether marks may be used
SELECT q.id AS queue_id, coalesce(m.changes, 0) AS changes, coalesce(m.edits, 0) AS edits, b.basis, b.groups, h.horizon,
  k.age_max IS NOT NULL AS is_incremental, CASE WHEN k.age_max IS NOT NULL THEN m.full_pass_at END AS full_pass_at,
  s.partitions, s.appended, s.evicted, s.last_write_at, n.pairs,
  -- The join takes as long for a page as eight lookups take.
  CASE WHEN $3 OR n.pairs <= 8 * (z.partition_pages + z.cursor_pages) THEN ARRAY (
    SELECT DISTINCT unnest(s.written || CASE WHEN k.age_max IS NOT NULL THEN m.unfinished END) ORDER BY 1) END AS candidates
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
CROSS JOIN LATERAL (
  SELECT count(*) AS partitions, coalesce(sum(last_offset + 1 - coalesce(initial_offset, 0)), 0)::bigint AS appended,
    coalesce(sum(log_start - coalesce(initial_offset, 0)), 0)::bigint AS evicted,
    max(last_write_at) FILTER (WHERE last_offset >= coalesce(initial_offset, 0)) AS last_write_at,
    -- A frozen row keeps its xmin, which can have any age. At worst such a row is counted needlessly.
    array_agg(id) FILTER (WHERE k.age_max IS NULL OR age(writer) BETWEEN 0 AND k.age_max) AS written
  FROM (
    SELECT id, last_offset, log_start, initial_offset, last_write_at, NULL::xid AS writer FROM queen.descending_page(q.id, NULL, $2, $4) WHERE $3
    UNION ALL
    SELECT id, last_offset, log_start, initial_offset, last_write_at, xmin FROM queen.log_partitions
    WHERE NOT $3 AND NOT k.fills_table AND queue_id = q.id
    UNION ALL
    SELECT id, last_offset, log_start, initial_offset, last_write_at, xmin FROM queen.log_partitions
    WHERE NOT $3 AND k.fills_table AND queue_id + 0 = q.id
    LIMIT $2) p) s
CROSS JOIN LATERAL (SELECT greatest(b.groups, 1) * least(s.partitions,
  coalesce(cardinality(s.written), 0) + CASE WHEN k.age_max IS NULL THEN 0 ELSE cardinality(m.unfinished) END) AS pairs OFFSET 0) n
