-- Estimates the size of each changed queue from up to 2,000 segments, which is exact for a small queue.
--
-- Unless there is little to read, a queue is sampled only when a good part of its messages are new, so that the cost stays
-- proportional to the pushes. `bytes_evicted = -1` keeps an estimate due for a full measurement.
--
--   $1 queue_ids int[]   $2 skips boolean
WITH sampled AS MATERIALIZED (
  SELECT s.queue_id, m.*, (s.appended - s.evicted)::float8 / m.messages AS scale FROM (
    SELECT * FROM queen.stats WHERE queue_id = ANY ($1::int[]) AND appended > evicted AND (bytes_appended <> appended OR bytes_evicted <> evicted)
      AND (segments * cardinality($1) < 2000 OR (appended - bytes_appended) * CASE WHEN segments < 2000 THEN 4 ELSE 2 END >= appended - evicted)
    FOR UPDATE SKIP LOCKED) s,
  LATERAL (SELECT count(*) AS segments, sum(message_count) AS messages,
    queen.stored_bytes(sum(bytes), count(*), count(*) FILTER (WHERE is_newest)) AS bytes FROM (
    SELECT g.* FROM queen.descending_page(s.queue_id, NULL, 2000, $2) p, LATERAL (
      SELECT message_count, octet_length(frames) AS bytes, base_offset + message_count > p.last_offset AS is_newest FROM queen.log_segments
      WHERE partition_id = p.id AND base_offset >= p.log_start ORDER BY base_offset DESC LIMIT 2000) g LIMIT 2000) g) m
  WHERE m.messages > 0)
UPDATE queen.stats s SET segments = m.segments * m.scale, retained_bytes = m.bytes * m.scale, segment_messages = s.appended - s.evicted,
  bytes_evicted = CASE WHEN m.scale = 1 THEN s.evicted ELSE -1 END, bytes_appended = s.appended
FROM sampled m WHERE s.queue_id = ANY (ARRAY[m.queue_id])
