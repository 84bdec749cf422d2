-- Like `delete_segments.sql`, for the hashes that did not go with their segments. They expire by age alone, unless their message is
-- stored and in progress.
--
--   $1 queue_ids int[], whose partitions are at the positions $2 firsts int[] to $3 lasts int[] of $4 partition_ids bigint[]
--   $5 rows_max bigint   $6 bytes_max bigint   $7 seconds_max float8
WITH visits AS MATERIALIZED (
  SELECT u.id, r.queue_id, q.is_fenced, q.period, p.address, p.txns_start, p.last_write_at, h.high,
    CASE WHEN h.is_next_needed AND h.next_at < q.due_before
      THEN q.due_before + queen.postponement(r.queue_id, q.due_before - h.next_at, NULL) ELSE h.next_at END AS next_at,
    count(*) OVER so_far AS nth, sum(h.rows) OVER so_far AS rows_total, sum(h.bytes) OVER so_far - h.bytes AS bytes_before
  FROM unnest($1::int[], $2::int[], $3::int[]) AS r (queue_id, first, last)
  LEFT JOIN queen.retention_rules(r.queue_id, 1) q ON true
  CROSS JOIN unnest(($4::bigint[])[r.first:r.last]) AS u (id)
  LEFT JOIN queen.listed_partition(u.id, q.id, q.groups) p ON true
  -- The hashes after this offset are needed. In most partitions every cursor is at the end, so that none is.
  CROSS JOIN LATERAL (SELECT CASE WHEN greatest(p.committed + 1, p.log_start) <= p.last_offset AND p.cursors > 0
    THEN greatest(coalesce(queen.first_in_progress(u.id) - 1, p.last_offset), p.log_start - 1) ELSE p.last_offset END AS free_to OFFSET 0) c
  -- The scan ends at the last row that expires, or at the first one if that stays.
  LEFT JOIN LATERAL (
    SELECT CASE WHEN expires THEN after END AS high, CASE WHEN expires THEN rows::int END AS rows,
      CASE WHEN expires THEN 16 * (after - p.txns_start)::int END AS bytes,
      CASE WHEN expires THEN next_at ELSE at END AS next_at, NOT (expires AND next_expires) AS is_next_needed
    FROM (
      SELECT base_offset, after, at, expires, count(*) OVER earlier AS rows, lead(expires) OVER earlier AS next_expires, lead(at) OVER earlier AS next_at
      FROM queen.log_txns h,
        LATERAL (SELECT base_offset + octet_length(hashes) / 16 AS after, queen.retention_time(created_at, h.xmin, q.misdated_before) AS at) t,
        LATERAL (SELECT at < q.due_before AND after <= c.free_to + 1 AS expires) e
      WHERE partition_id = u.id AND base_offset >= p.txns_start AND p.txns_start <= p.last_offset
      WINDOW earlier AS (ORDER BY base_offset ROWS UNBOUNDED PRECEDING)) h
    WHERE (expires AND next_expires AND rows < $5 AND 16 * (after - p.txns_start) < $6) IS NOT TRUE ORDER BY base_offset LIMIT 1) h ON true
  WINDOW so_far AS (ROWS UNBOUNDED PRECEDING)),
reached AS MATERIALIZED (
  SELECT * FROM visits LIMIT (SELECT greatest(nth - 1, 1) FROM visits
    WHERE rows_total > $5 OR bytes_before >= $6 OR clock_timestamp() > statement_timestamp() + make_interval(secs => $7) LIMIT 1)),
trimmed AS MATERIALIZED (
  SELECT t.* FROM (SELECT array_agg(id) AS ids, array_agg(address) AS addresses, array_agg(txns_start) AS lows, array_agg(high) AS highs
    FROM reached WHERE high IS NOT NULL) v, queen.trim_log(ids, addresses, NULL, NULL, lows, highs, NULL) t),
outcomes AS MATERIALIZED (
  SELECT id, queue_id, period, (is_fenced OR high IS NOT NULL AND id NOT IN (SELECT partition FROM trimmed)) IS TRUE AS is_skipped,
    coalesce(next_at, CASE WHEN id IN (SELECT partition FROM trimmed WHERE has_hashes) THEN least(last_write_at, now()) END) AS oldest_at
  FROM reached),
listed AS (
  INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT 1, l.* FROM (SELECT array_agg(queue_id) AS queues, array_agg(id) AS ids, array_agg(oldest_at) AS times, array_agg(period) AS periods
    FROM outcomes WHERE NOT is_skipped AND oldest_at IS NOT NULL) o, queen.group_by_age(queues, ids, times, periods) l
  RETURNING cardinality(partition_ids) AS size)
SELECT count(*) AS reached, coalesce(array_agg(id) FILTER (WHERE is_skipped), '{}') AS skipped,
  coalesce((SELECT hash_rows FROM trimmed LIMIT 1), 0) AS hash_rows, ARRAY (TABLE listed) AS list_sizes,
  date_part('epoch', clock_timestamp() - statement_timestamp()) AS seconds
FROM outcomes
