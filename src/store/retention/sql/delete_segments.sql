-- One slice of a retention step (`steps.rs`). It visits partitions in order until it reaches a limit, deletes their expired segments,
-- and lists them by their new age. Only `queen.trim_log` locks partitions, after all reading is done.
--
--   $1 queue_ids int[], whose partitions are at the positions $2 firsts int[] to $3 lasts int[] of $4 partition_ids bigint[]
--   $5 rows_max bigint   $6 bytes_max bigint   $7 seconds_max float8
--   $8 hash_age_min float8 (NULL keeps all hashes)   $9 rule_names text[]
WITH visits AS MATERIALIZED (
  SELECT u.id, r.queue_id, q.is_fenced, q.period, p.address, p.log_start, p.txns_start, p.last_offset, p.last_write_at,
    s.rule, s.high, s.segments, s.bytes, hashes.high AS txns_high, lost.unread, lost.has_errors,
    s.stays_from >= c.kept_from AND s.next_at < q.due_before AS is_kept,
    CASE WHEN s.next_rule IS NULL AND s.next_at < q.completed_before
      THEN q.due_before + queen.postponement(r.queue_id, q.completed_before - s.next_at, s.next_at - greatest(q.aged_before, q.waited_before))
      ELSE s.next_at END AS next_at,
    count(*) OVER so_far AS nth, sum(s.segments) OVER so_far AS rows_total, sum(s.bytes) OVER so_far - s.bytes AS bytes_before
  FROM unnest($1::int[], $2::int[], $3::int[]) AS r (queue_id, first, last)
  LEFT JOIN queen.retention_rules(r.queue_id, 0) q ON true
  CROSS JOIN unnest(($4::bigint[])[r.first:r.last]) AS u (id)
  LEFT JOIN queen.listed_partition(u.id, q.id, q.groups) p ON true
  -- `finished` is the quick lower bound of the groups' positions, and `slowest` the exact one for `completedRetentionSeconds`.
  CROSS JOIN LATERAL (
    SELECT finished, CASE WHEN q.keeps_last THEN (SELECT * FROM queen.last_message_segment(u.id, p.log_start)) END AS kept_from,
      CASE WHEN q.completed_before IS NULL OR p.log_start IS NULL OR finished >= p.last_offset THEN finished ELSE (
        SELECT min(committed) FROM queen.positions(r.queue_id, u.id, p.log_start, p.last_offset, p.last_write_at, false)
        WHERE group_id IS DISTINCT FROM q.test_group) END AS slowest
    FROM (SELECT CASE WHEN q.has_plain_groups AND p.cursors = cardinality(q.groups) THEN p.committed ELSE -1 END AS finished) f OFFSET 0) c
  -- The scan ends at the last segment that expires by the same rule as the first one. If the first one stays, `rule` is NULL.
  LEFT JOIN LATERAL (
    SELECT rule, CASE WHEN rule > 0 THEN after END AS high, CASE WHEN rule > 0 THEN after ELSE base_offset END AS stays_from,
      CASE WHEN rule > 0 THEN segments::int END AS segments, CASE WHEN rule > 0 THEN bytes::int END AS bytes,
      CASE WHEN rule > 0 THEN next_rule END AS next_rule, CASE WHEN rule > 0 THEN next_at ELSE at END AS next_at
    FROM (
      SELECT base_offset, after, at, rule, count(*) OVER earlier AS segments, sum(octet_length(frames)) OVER earlier AS bytes,
        lead(rule) OVER earlier AS next_rule, lead(at) OVER earlier AS next_at
      FROM queen.log_segments s,
        LATERAL (SELECT base_offset + message_count AS after, queen.retention_time(created_at, s.xmin, q.misdated_before) AS at) t,
        LATERAL (SELECT CASE WHEN base_offset >= c.kept_from THEN NULL WHEN at < q.completed_before AND after <= c.slowest + 1 THEN 1
          WHEN at < q.aged_before THEN 2 WHEN at < q.waited_before THEN 3 END AS rule) e
      WHERE partition_id = u.id AND base_offset >= p.log_start WINDOW earlier AS (ORDER BY base_offset ROWS UNBOUNDED PRECEDING)) s
    WHERE (rule = next_rule AND segments < $5 AND bytes < $6) IS NOT TRUE ORDER BY base_offset LIMIT 1) s ON true
  -- The hashes go too if the newest has left the deduplication window, and no group can still acknowledge their messages. More than a
  -- few older ones would exceed the limits of the slice, so they are left to `delete_hashes.sql`.
  LEFT JOIN LATERAL (
    SELECT base_offset + octet_length(hashes) / 16 AS high, queen.retention_time(created_at, xmin, q.misdated_before) AS at
    FROM queen.log_txns WHERE partition_id = u.id AND base_offset >= p.txns_start AND base_offset < s.high
      AND p.txns_start BETWEEN p.log_start - 16 AND s.high - 1 AND (c.finished < s.high - 1) IS NOT TRUE
    ORDER BY base_offset DESC LIMIT 1) hashes
    ON hashes.high <= s.high AND hashes.at < q.deduplicated_from AND hashes.at < now() - make_interval(secs => $8)
  LEFT JOIN LATERAL (
    SELECT * FROM queen.expiring_work(r.queue_id, q.test_group, u.id, p.log_start, s.high, p.last_offset, p.last_write_at)
    WHERE s.rule > 1 AND (c.finished >= s.high - 1) IS NOT TRUE OFFSET 0) lost ON true
  WINDOW so_far AS (ROWS UNBOUNDED PRECEDING)),
-- PostgreSQL computes the visits only as far as they are read.
reached AS MATERIALIZED (
  SELECT * FROM visits LIMIT (SELECT greatest(nth - 1, 1) FROM visits
    WHERE rows_total > $5 OR bytes_before >= $6 OR clock_timestamp() > statement_timestamp() + make_interval(secs => $7) LIMIT 1)),
trimmed AS MATERIALIZED (
  SELECT t.* FROM (
    SELECT array_agg(id) AS ids, array_agg(address) AS addresses, array_agg(log_start) AS lows, array_agg(high) AS highs,
      array_agg(txns_start) AS txns_lows, array_agg(txns_high) AS txns_highs, array_agg(CASE WHEN is_kept THEN last_offset + 1 END) AS kept_ends
    FROM reached WHERE CASE WHEN has_errors THEN queen.expire_held_jobs(id, high) ELSE high IS NOT NULL OR is_kept END) v,
    queen.trim_log(ids, addresses, lows, highs, txns_lows, txns_highs, kept_ends) t),
-- A partition that is empty or kept is listed by its next push. Segments that were pushed during this statement are not visible, but are
-- no older than `last_write_at`.
outcomes AS MATERIALIZED (
  SELECT *, (is_fenced OR (high IS NOT NULL OR is_kept) AND id NOT IN (SELECT partition FROM trimmed)) IS TRUE AS is_skipped,
    CASE WHEN id IN (SELECT partition FROM trimmed WHERE has_segments) THEN coalesce(next_at, least(last_write_at, now()))
      WHEN is_kept IS NOT TRUE THEN next_at END AS oldest_at
  FROM reached),
listed AS (
  INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT 0, l.* FROM (SELECT array_agg(queue_id) AS queues, array_agg(id) AS ids, array_agg(oldest_at) AS times, array_agg(period) AS periods
    FROM outcomes WHERE NOT is_skipped AND oldest_at IS NOT NULL) o, queen.group_by_age(queues, ids, times, periods) l
  RETURNING cardinality(partition_ids) AS size),
emptied AS (
  INSERT INTO queen.empty_partitions (partition_id, look_at)
  SELECT id, now() + interval '1 day' FROM outcomes WHERE NOT is_skipped AND oldest_at IS NULL AND coalesce(high, log_start) > last_offset
  ON CONFLICT (partition_id) DO NOTHING),
deleted AS MATERIALIZED (
  SELECT queue_id, rule, min(id) AS id, count(*) AS partitions, sum(segments) AS segments, sum(high - log_start) AS messages, sum(unread) AS unread,
    queen.stored_bytes(sum(bytes), sum(segments), count(*) FILTER (WHERE high > last_offset)) AS bytes
  FROM outcomes WHERE NOT is_skipped AND rule > 0 GROUP BY queue_id, rule),
history AS (
  INSERT INTO queen.retention_history (tenant, queue_id, partition_id, partitions, kind, messages)
  SELECT (SELECT tenant FROM queen.queues WHERE id = d.queue_id), queue_id, CASE WHEN partitions = 1 THEN id END, partitions,
    ($9::text[])[rule], messages FROM deleted d),
expiries AS (
  INSERT INTO queen.unread_expiries (queue_id, messages, seconds)
  SELECT queue_id, unread, (SELECT least(queen.retention_period(q), queen.max_wait_period(q)) FROM queen.queues q WHERE id = d.queue_id)
  FROM deleted d WHERE unread > 0)
SELECT count(*) AS reached, coalesce(array_agg(id) FILTER (WHERE is_skipped), '{}') AS skipped,
  ARRAY (SELECT (SELECT coalesce(sum(segments), 0)::bigint FROM deleted WHERE rule = n) FROM generate_series(1, 3) n) AS segments,
  ARRAY (SELECT (SELECT coalesce(sum(messages), 0)::bigint FROM deleted WHERE rule = n) FROM generate_series(1, 3) n) AS messages,
  coalesce((SELECT hash_rows FROM trimmed LIMIT 1), 0) AS hash_rows, ARRAY (SELECT DISTINCT queue_id FROM deleted) AS queues,
  -- A skipped partition may still have lost a held job.
  coalesce(array_agg(queue_id) FILTER (WHERE unread > 0 AND (NOT is_skipped OR has_errors)), '{}') AS unread_queues,
  coalesce(array_agg(id) FILTER (WHERE unread > 0 AND (NOT is_skipped OR has_errors)), '{}') AS unread_partitions,
  -- These two counts exist so that the functions are called.
  count(queen.drop_orphaned_errors(id, log_start)) FILTER (WHERE has_errors AND NOT is_skipped) AS cleared,
  (SELECT count(queen.release_bytes(queue_id, bytes)) FROM deleted) AS released,
  ARRAY (TABLE listed) AS list_sizes, date_part('epoch', clock_timestamp() - statement_timestamp()) AS seconds
FROM outcomes
