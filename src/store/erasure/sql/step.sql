-- Runs one step of an erasure, and returns its state.
--
--   $1 id uuid    $2 is_awaited boolean    $3 pending bigint[]    $4 wire_ids uuid[]
SELECT (e).partitions, (e).messages, (e).dead_letters, (e).timers, (e).pending, (e).phase = 'done' AS is_done,
  of_queue AS queue_id, has_progressed, released_partitions, released_groups,
  ARRAY (SELECT id FROM queen.consumer_groups WHERE queue_id = of_queue AND (e).phase = 'done' AND (e).partition IS NULL) AS emptied_groups
FROM queen.step_erasure($1, $2, $3, $4)
