-- Finds how each replay relates to the other messages of its destination. Offsets have no gaps, so an offset without a row in
-- `queen.group_replays` is a message that a producer has pushed. In another partition than the dead letter's own, the commit times decide
-- which messages are later.
-- $1 dead letter ids, and of the destinations: $2 queue ids, $3 partition ids, $4 last offsets
SELECT (SELECT conflation FROM queen.consumer_groups WHERE queue_id = u.queue_id AND name = d.group_name) IS TRUE AS conflates,
  CASE WHEN d.partition_id = u.partition_id THEN d.group_name END AS failed_group,
  CASE WHEN d.partition_id = u.partition_id THEN coalesce(earlier.first_offset, d.log_offset) END AS first_offset,
  (earlier.is_superseded IS TRUE OR (
    WITH RECURSIVE run (last, steps) AS (
      SELECT CASE WHEN d.partition_id = u.partition_id THEN d.log_offset ELSE (
        SELECT queen.last_skipped(id, log_start, last_offset, d.message_created_at + interval '1 microsecond', NULL, NULL)
        FROM queen.partition_by_id(u.partition_id)) END, 0
      UNION ALL SELECT run.last + 1, run.steps + 1 FROM run WHERE run.steps < 10000 AND (
        SELECT true FROM queen.group_replays WHERE partition_id = u.partition_id AND log_offset = run.last + 1))
    SELECT max(last) < u.last_offset FROM run)) IS TRUE AS is_superseded
FROM unnest($1::uuid[], $2::int[], $3::bigint[], $4::bigint[]) WITH ORDINALITY AS u (id, queue_id, partition_id, last_offset, nth)
LEFT JOIN LATERAL (SELECT partition_id, log_offset, group_name, message_created_at FROM queen.dead_letters
  WHERE id = u.id OFFSET 0) d ON true
LEFT JOIN LATERAL (SELECT first_offset, is_superseded FROM queen.group_replays
  WHERE partition_id = u.partition_id AND log_offset = CASE WHEN d.partition_id = u.partition_id THEN d.log_offset END
  OFFSET 0) earlier ON true
ORDER BY u.nth
