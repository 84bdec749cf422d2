-- Reads one page of the partitions of a queue that has lost `keepLastMessage`, and lists those that the option had kept. Returns false if
-- no queue is waiting for that. It locks the queue's request, like `recheck.sql`.
--
--   $1 partitions_max bigint
WITH request AS MATERIALIZED (
  SELECT queue_id, release_from FROM queen.retention_rechecks
  WHERE queued_at > '-infinity' AND release_from IS NOT NULL ORDER BY queued_at LIMIT 1 FOR UPDATE SKIP LOCKED),
-- The extra partition begins the next page.
page AS MATERIALIZED (
  SELECT p.*, row_number() OVER (ORDER BY p.name) > $1 AS is_extra FROM request r, LATERAL (
    SELECT id, queue_id, name, log_start, kept_end > last_offset AS is_kept FROM queen.log_partitions
    WHERE queue_id = r.queue_id AND name >= r.release_from ORDER BY name LIMIT $1 + 1) p),
listed AS (
  INSERT INTO queen.log_age_lists (kind, queue_id, oldest_at, partition_ids)
  SELECT 0, l.* FROM (SELECT array_agg(queue_id) AS queues, array_agg(id) AS ids, array_agg(created_at) AS times FROM page p,
      LATERAL (SELECT created_at FROM queen.log_segments WHERE partition_id = p.id AND base_offset >= p.log_start ORDER BY base_offset LIMIT 1) s
    WHERE is_kept AND NOT is_extra) k, queen.group_by_age(queues, ids, times, NULL) l),
scheduled AS (
  UPDATE queen.retention_queues SET check_at = statement_timestamp() WHERE queue_id = (SELECT queue_id FROM request) AND (kind = 0) IS TRUE),
advanced AS (
  UPDATE queen.retention_rechecks SET queued_at = clock_timestamp(), release_from = (SELECT name FROM page WHERE is_extra)
  WHERE queue_id = (SELECT queue_id FROM request))
SELECT EXISTS (SELECT FROM request)
