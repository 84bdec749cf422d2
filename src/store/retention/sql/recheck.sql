-- Resets one page of a queue's age lists to the time of their oldest segment. Returns false if no queue is waiting for that.
--
-- Queues take turns, one page each. The statement locks the queue's request, so a concurrent change of its options waits, and then
-- restarts it at the first page. A pass ignores the lists that were written after its start, or it could follow the postponed ones forever.
--
--   $1 partitions_max bigint
WITH request AS MATERIALIZED (
  SELECT queue_id, after_at, after_id, coalesce(until_id, nextval('queen.log_age_lists_id_seq')) AS until_id, 0::smallint AS kind
  FROM queen.retention_rechecks WHERE queued_at > '-infinity' AND release_from IS NULL ORDER BY queued_at LIMIT 1 FOR UPDATE SKIP LOCKED),
page AS MATERIALIZED (
  SELECT l.* FROM request r CROSS JOIN LATERAL (
    SELECT l.*, sum(cardinality(l.partition_ids)) OVER (ORDER BY l.oldest_at, l.id) - cardinality(l.partition_ids) AS before
    FROM (SELECT * FROM queen.log_age_lists l WHERE l.kind = r.kind AND l.queue_id = r.queue_id
      AND (l.oldest_at, l.id) > (r.after_at, r.after_id) AND (l.id < r.until_id) IS TRUE ORDER BY l.oldest_at, l.id LIMIT $1) l) l
  WHERE l.before < $1),
ages AS MATERIALIZED (
  SELECT l.kind, l.queue_id, l.oldest_at, l.id, (
    SELECT min(s.created_at) FROM unnest(l.partition_ids) AS i (id)
    JOIN queen.log_partitions p ON p.id = ANY (ARRAY[i.id]) CROSS JOIN LATERAL (
      SELECT created_at FROM queen.log_segments WHERE partition_id = p.id AND base_offset >= p.log_start
      ORDER BY base_offset LIMIT 1) s) AS created_at
  FROM page l),
postponed AS MATERIALIZED (
  SELECT a.* FROM ages a CROSS JOIN LATERAL (SELECT FROM queen.log_age_lists l
    WHERE l.kind = a.kind AND l.queue_id = a.queue_id AND l.oldest_at = a.oldest_at AND l.id = a.id
    FOR UPDATE SKIP LOCKED) l WHERE a.created_at < a.oldest_at),
restored AS (UPDATE queen.log_age_lists l SET oldest_at = a.created_at FROM postponed a
  WHERE l.kind = ANY (ARRAY[a.kind]) AND l.queue_id = a.queue_id AND l.oldest_at = a.oldest_at AND l.id = a.id),
scheduled AS (UPDATE queen.retention_queues q SET check_at = least(q.check_at, statement_timestamp())
  FROM (SELECT queue_id, kind FROM postponed LIMIT 1) a
  WHERE q.queue_id = ANY (ARRAY[a.queue_id]) AND (q.kind = a.kind) IS TRUE),
advanced AS (UPDATE queen.retention_rechecks r SET queued_at = clock_timestamp(), after_at = l.oldest_at, after_id = l.id,
    until_id = (SELECT until_id FROM request)
  FROM (SELECT queue_id, oldest_at, id FROM page ORDER BY oldest_at DESC, id DESC LIMIT 1) l
  WHERE r.queue_id = ANY (ARRAY[l.queue_id])),
completed AS (DELETE FROM queen.retention_rechecks
  WHERE queue_id = (SELECT queue_id FROM request) AND NOT EXISTS (SELECT FROM page))
SELECT EXISTS (SELECT FROM request)
