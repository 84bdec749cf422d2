-- Checks up to $1 messages that were replayed for a single group. Returns the cursors of other groups that have reached one of these
-- messages and must skip it.
--
-- A message that some group has not reached yet is checked again at growing intervals. For consecutive replayed messages, this applies only
-- to the first, because a cursor skips them together. All other replayed messages are checked daily, in case a cursor has moved backwards
-- or retention has deleted the message.
WITH due AS MATERIALIZED (
  SELECT ctid AS place, partition_id, log_offset, group_name, hidden_from, is_superseded, noted_at FROM queen.group_replays
  WHERE check_at <= statement_timestamp() ORDER BY check_at LIMIT $1 FOR UPDATE SKIP LOCKED),
stored AS MATERIALIZED (
  SELECT d.*, p.id, p.queue_id, p.log_start, p.last_offset, p.last_write_at
  FROM due d CROSS JOIN queen.partition_by_id(d.partition_id) p
  WHERE p.log_start <= d.log_offset OR (SELECT fenced FROM queen.queues WHERE id = p.queue_id)),
behind AS MATERIALIZED (
  SELECT p.place, p.partition_id, p.log_offset, p.group_name, p.hidden_from, c.group_id,
    greatest(c.committed + 1, p.log_start) = p.log_offset AS has_arrived
  FROM stored p CROSS JOIN queen.positions(p.queue_id, p.id, p.log_start, p.last_offset, p.last_write_at) c WHERE c.committed < p.log_offset
    AND (SELECT coalesce(queen.hides(p.group_name, p.hidden_from, name), conflation AND p.is_superseded) FROM queen.consumer_groups WHERE id = c.group_id)),
awaited AS MATERIALIZED (
  SELECT place FROM behind b WHERE has_arrived OR NOT coalesce((
    SELECT group_name IS NOT DISTINCT FROM b.group_name AND hidden_from IS NOT DISTINCT FROM b.hidden_from FROM queen.group_replays
    WHERE partition_id = b.partition_id AND log_offset = b.log_offset - 1), group_name IS NULL AND hidden_from IS NULL)),
postponed AS (
  UPDATE queen.group_replays r SET check_at = statement_timestamp() + CASE WHEN r.ctid IN (SELECT place FROM awaited)
    THEN least(greatest((statement_timestamp() - r.noted_at) / 2, interval '200 milliseconds'), interval '1 day')
    ELSE interval '1 day' END
  WHERE r.ctid = ANY (ARRAY(SELECT place FROM stored))),
deleted AS (
  DELETE FROM queen.group_replays WHERE ctid = ANY (ARRAY(SELECT place FROM due EXCEPT SELECT place FROM stored)))
SELECT partition_id, group_id, log_offset FROM behind b
WHERE has_arrived AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = b.group_id)
