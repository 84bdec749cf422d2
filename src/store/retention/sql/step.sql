-- One step of retention. It visits the partitions of some age lists in order until it reaches a limit, deletes their expired
-- rows, and lists them again by their new age. Only `queen.trim_partitions` locks partitions, after all reading is done.
--
-- `steps.rs` fills in the names in braces, for segments or for hashes.
--
--   Per list:  $1 queue_ids int[]   $2 oldest_at timestamptz[]   $3 ids bigint[]
--   $4 rows_max bigint   $5 bytes_max bigint   $6 list_max bigint   $7 rule_names text[]   $8 seconds_max float8
WITH RECURSIVE taken AS MATERIALIZED (
  SELECT l.*, (sum(l.size) OVER (ORDER BY u.nth) - l.size)::int AS before
  FROM unnest($1::int[], $2::timestamptz[], $3::bigint[]) WITH ORDINALITY AS u (queue_id, oldest_at, id, nth),
    LATERAL (
      SELECT ctid AS place, id, partition_ids, cardinality(partition_ids) AS size FROM queen.log_age_lists l
      WHERE kind = {kind} AND queue_id = u.queue_id AND oldest_at = u.oldest_at AND id = u.id
        AND (SELECT q.fenced FROM queen.queues q WHERE q.id = u.queue_id) IS NOT TRUE
      FOR UPDATE OF l SKIP LOCKED) l),
members AS MATERIALIZED (
  SELECT array_agg(m.id ORDER BY t.before + m.nth) AS ids FROM taken t, unnest(t.partition_ids) WITH ORDINALITY AS m (id, nth)),
-- One row per visit. The offsets from `low` to before `high` have expired. `segments` and `messages` have one count per rule.
-- A visit reads the position of every group, even if it deletes nothing, so the visits also end after `seconds_max`.
visits (nth, rows_left, bytes_left, id, queue_id, tenant, seconds, low, high, segments, messages, first_at, next_at, written_at, unread,
  has_errors) AS (
  SELECT 0, $4::bigint, $5::bigint, NULL::bigint, NULL::int, NULL::uuid, NULL::float8, NULL::bigint, NULL::bigint,
    NULL::bigint[], NULL::bigint[], NULL::timestamptz, NULL::timestamptz, NULL::timestamptz, NULL::bigint, false
  UNION ALL
  SELECT v.nth + 1, v.rows_left - expired.rows, v.bytes_left - expired.bytes, p.id, p.queue_id, p.tenant, p.seconds,
    p.low, expired.high, expired.segments, expired.messages, expired.first_at,
    -- A row that stays only because a group has not consumed it is checked at growing intervals, and at the latest when
    -- another rule applies. The longest interval keeps the checks of a very wide queue near 1% of a core.
    CASE WHEN kept.rule IS NULL AND kept.created_at < p.completed_before
      THEN now() - make_interval(secs => p.seconds) + least(
        greatest((p.completed_before - kept.created_at) / 2, interval '10 seconds'),
        greatest(interval '1 hour', (SELECT s.partitions FROM queen.stats s WHERE s.queue_id = p.queue_id) * interval '3.6 milliseconds'),
        kept.created_at - p.aged_before, kept.created_at - p.waited_before)
      ELSE kept.created_at END,
    least(p.last_write_at, now()),
    -- The expired messages that the slowest group has not finished. Without a group, all are unread.
    CASE WHEN {kind} = 0 AND expired.segments[2] + expired.segments[3] > 0 THEN (
      SELECT coalesce(max(greatest(expired.high - greatest(c.committed + 1, c.handed_out + 1, p.low), 0) + (
        SELECT count(*) FROM queen.deliveries WHERE c.handed_out IS NOT NULL AND partition_id = p.id AND group_id = c.group_id
          AND log_offset >= greatest(c.committed + 1, p.low) AND log_offset < expired.high)) FILTER (WHERE c.group_id IS DISTINCT FROM (
        SELECT t.id FROM queen.consumer_groups t WHERE t.queue_id = p.queue_id AND t.name = '__console_test__' LIMIT 1)), expired.high - p.low)
      FROM {positions} c) END,
    -- Whether an expired message is a held job, or has a last error, which can quote its payload.
    CASE WHEN {kind} = 0 AND expired.segments[2] + expired.segments[3] > 0 THEN (
      SELECT true FROM queen.consumer_groups g, LATERAL (SELECT group_id, handed_out, last_error, held_offset FROM queen.log_consumers
        WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c
      WHERE g.queue_id + 0 = p.queue_id AND g.mode IS NOT NULL AND (queen.error_offset(c.last_error) < expired.high
        OR c.held_offset BETWEEN p.low AND expired.high - 1
        OR c.handed_out >= p.low AND (SELECT true FROM queen.deliveries d WHERE d.partition_id = p.id AND d.group_id = c.group_id
          AND d.log_offset >= p.low AND d.log_offset < expired.high AND d.last_error IS NOT NULL LIMIT 1)) LIMIT 1) END
  FROM (
    SELECT nth, rows_left, bytes_left, CASE WHEN array_position(ids, ids[nth + 1]) > nth THEN ids[nth + 1] END AS id
    FROM visits, members WHERE nth < cardinality(ids) AND rows_left > 0 AND bytes_left > 0
      AND (clock_timestamp() < (SELECT clock_timestamp() + make_interval(secs => $8)) OR nth = 0) OFFSET 0) v
  -- Finds nothing for a partition that was deleted, or already visited.
  LEFT JOIN LATERAL (
    SELECT p.id, p.queue_id, p.{start} AS low, p.log_start, p.last_offset, p.last_write_at, q.tenant,
      least(q.completed, q.aged, q.waited) AS seconds,
      now() - make_interval(secs => q.completed) AS completed_before,
      now() - make_interval(secs => q.aged) AS aged_before,
      now() - make_interval(secs => q.waited) AS waited_before,
      CASE WHEN {kind} = 1 AND p.log_start > p.last_offset THEN p.last_offset
      WHEN {kind} = 1 THEN greatest(coalesce(queen.first_in_progress(p.id) - 1, p.last_offset), p.log_start - 1)
      -- Ignores the group of the console's test page. Otherwise a test could delete messages that no real group has read.
      WHEN q.completed IS NOT NULL THEN (
        SELECT min(c.committed) FILTER (WHERE c.group_id IS DISTINCT FROM (
          SELECT t.id FROM queen.consumer_groups t WHERE t.queue_id = p.queue_id AND t.name = '__console_test__' LIMIT 1))
        FROM {positions} c) END AS slowest
    FROM (SELECT * FROM queen.log_partitions WHERE id BETWEEN v.id AND v.id ORDER BY id DESC LIMIT 1) p,
      LATERAL (SELECT q.tenant, {periods} FROM queen.queues q WHERE q.id = p.queue_id OFFSET 0) AS q (tenant, completed, aged, waited)
    OFFSET 0) p ON true
  -- The first row that has not expired, or exceeds a limit.
  LEFT JOIN LATERAL (
    SELECT * FROM (
      SELECT r.*, row_number() OVER earlier AS nth, sum(r.bytes) OVER earlier - r.bytes AS bytes_before FROM {rows} r
      WINDOW earlier AS (ORDER BY r.base_offset ROWS UNBOUNDED PRECEDING)) r
    WHERE r.rule IS NULL OR r.nth > v.rows_left OR r.bytes_before >= v.bytes_left ORDER BY r.base_offset LIMIT 1) kept ON true
  CROSS JOIN LATERAL (
    SELECT count(*) AS rows, coalesce(sum(r.bytes), 0) AS bytes, max(r.base_offset + r.messages) AS high, min(r.created_at) AS first_at,
      ARRAY[count(*) FILTER (WHERE r.rule = 1), count(*) FILTER (WHERE r.rule = 2), count(*) FILTER (WHERE r.rule = 3)] AS segments,
      ARRAY[sum(r.messages) FILTER (WHERE r.rule = 1), sum(r.messages) FILTER (WHERE r.rule = 2),
        sum(r.messages) FILTER (WHERE r.rule = 3)] AS messages
    FROM (SELECT * FROM {rows} r WHERE r.base_offset < coalesce(kept.base_offset, p.last_offset + 1) OFFSET 0) r) expired),
reached AS MATERIALIZED (SELECT max(nth) AS nth FROM visits),
trimmed AS MATERIALIZED (
  SELECT t.* FROM (SELECT array_agg(id) AS ids, array_agg(low) AS starts, array_agg(high) AS ends FROM visits
    WHERE CASE WHEN has_errors THEN queen.expire_held_jobs(id, high) ELSE high IS NOT NULL END) v,
    queen.trim_partitions({kind}, v.ids, v.starts, v.ends) t),
-- `oldest_at` is NULL for an empty partition, which its next push lists again. Rows that were pushed during this statement are
-- not visible, but are no older than `written_at`.
outcomes AS MATERIALIZED (
  SELECT v.*, CASE WHEN v.is_skipped THEN v.first_at
    WHEN v.id IN (SELECT trimmed_id FROM trimmed WHERE NOT is_empty) THEN coalesce(v.next_at, v.written_at)
    ELSE v.next_at END AS oldest_at
  FROM (SELECT *, high IS NOT NULL AND id NOT IN (SELECT trimmed_id FROM trimmed) AS is_skipped FROM visits WHERE id IS NOT NULL OFFSET 0) v),
finished AS (
  DELETE FROM queen.log_age_lists WHERE ctid = ANY (ARRAY (SELECT place FROM taken WHERE before + size <= (TABLE reached)))),
shortened AS (
  UPDATE queen.log_age_lists l SET partition_ids = l.partition_ids[(TABLE reached) - t.before + 1:]
  FROM taken t WHERE l.ctid = t.place AND (TABLE reached) - t.before BETWEEN 1 AND t.size - 1),
-- Partitions share a list if their times until expiry differ by about a second plus a sixteenth, so that few are visited too early.
listed AS (
  INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT {kind}, queue_id, min(oldest_at), array_agg(id)
  FROM (
    SELECT queue_id, id, oldest_at, band, (row_number() OVER (PARTITION BY queue_id, band ORDER BY oldest_at) - 1) / $6::bigint AS part
    FROM outcomes, LATERAL (
      SELECT CASE WHEN NOT is_skipped THEN ceil(16 * ln(1 + greatest(date_part('epoch', oldest_at - now()) + seconds, 0) / 16)) END AS band) b
    WHERE oldest_at IS NOT NULL) o
  GROUP BY queue_id, band, part),
emptied AS (
  INSERT INTO queen.empty_partitions (partition_id, look_at)
  SELECT id, now() + interval '1 day' FROM outcomes WHERE {kind} = 0 AND oldest_at IS NULL ORDER BY id
  ON CONFLICT (partition_id) DO NOTHING),
deleted AS MATERIALIZED (
  SELECT tenant, queue_id, rule, min(id) AS id, count(*) AS partitions, sum(segments[rule]) AS segments, sum(messages[rule]) AS messages
  FROM outcomes, generate_series(1, 3) AS rule WHERE NOT is_skipped AND segments[rule] > 0 GROUP BY tenant, queue_id, rule),
unread AS (
  INSERT INTO queen.unread_expiries (queue_id, messages, seconds)
  SELECT o.queue_id, sum(o.unread), (SELECT least(aged, waited)
    FROM (SELECT {periods} FROM queen.queues q WHERE q.id = o.queue_id) AS q (completed, aged, waited))
  FROM outcomes o WHERE {kind} = 0 AND NOT o.is_skipped AND o.unread > 0 GROUP BY o.queue_id),
-- The result counts these rows so that they are computed.
cleared AS MATERIALIZED (SELECT queen.drop_orphaned_errors(id, low) FROM outcomes WHERE has_errors AND NOT is_skipped),
history AS (
  INSERT INTO queen.retention_history (tenant, queue_id, partition_id, partitions, kind, messages)
  SELECT tenant, queue_id, CASE WHEN partitions = 1 THEN id END, partitions, ($7::text[])[rule], messages FROM deleted WHERE {kind} = 0)
SELECT ARRAY (SELECT (SELECT coalesce(sum(segments), 0)::bigint FROM deleted WHERE rule = n) FROM generate_series(1, 3) n) AS rows,
  ARRAY (SELECT (SELECT coalesce(sum(messages), 0)::bigint FROM deleted WHERE rule = n) FROM generate_series(1, 3) n) AS messages,
  ARRAY (SELECT DISTINCT queue_id FROM deleted) AS queues,
  ARRAY (SELECT id FROM taken WHERE before + size > (TABLE reached)) AS unfinished,
  -- A skipped partition may still have lost a held job.
  coalesce(array_agg(queue_id) FILTER (WHERE unread > 0 AND (NOT is_skipped OR has_errors)), '{}') AS unread_queues,
  coalesce(array_agg(id) FILTER (WHERE unread > 0 AND (NOT is_skipped OR has_errors)), '{}') AS unread_partitions,
  (TABLE reached) - count(*) FILTER (WHERE is_skipped) AS checked, count(oldest_at) AS relisted, (SELECT count(*) FROM cleared) AS cleared,
  date_part('epoch', clock_timestamp() - statement_timestamp()) AS seconds
FROM outcomes
