-- Deletes one batch of a queue's dead letters. Each filter needs another index, so it has its own branch, and only that one runs.
-- $1 queue id, $2 group or NULL, $3 cutoff or NULL, $4 the most rows, $5 partition id or NULL
WITH until AS (SELECT coalesce($3, greatest(clock_timestamp(), CASE
  WHEN $5::bigint IS NOT NULL THEN (SELECT failed_at FROM queen.dead_letters
    WHERE partition_id = $5 AND (queue_id = $1 AND group_name = coalesce($2::text, group_name)) IS TRUE ORDER BY greatest(failed_at) DESC LIMIT 1)
  WHEN $2 IS NULL THEN (SELECT failed_at FROM queen.dead_letters WHERE queue_id = $1 ORDER BY failed_at DESC LIMIT 1)
  ELSE (SELECT failed_at FROM queen.dead_letters WHERE queen.index_key(queue_id) = $1 AND queen.index_key(group_name) = $2
    ORDER BY queen.index_key(failed_at) DESC LIMIT 1) END)) AS at),
found AS MATERIALIZED (
  -- No index has the order of a partition's dead letters, and sorting them in each step would be quadratic.
  (SELECT id FROM queen.dead_letters WHERE partition_id = $5 AND (queue_id = $1 AND group_name = coalesce($2, group_name)) IS TRUE
    AND greatest(failed_at) <= (SELECT at FROM until) LIMIT $4)
  UNION ALL (SELECT id FROM queen.dead_letters WHERE $5 IS NULL AND $2 IS NULL AND queue_id = $1 AND failed_at <= (SELECT at FROM until)
    ORDER BY failed_at, id LIMIT $4)
  UNION ALL (SELECT id FROM queen.dead_letters WHERE $5 IS NULL AND queen.index_key(queue_id) = $1 AND queen.index_key(group_name) = $2
    AND queen.index_key(failed_at) <= (SELECT at FROM until) ORDER BY queen.index_key(failed_at), queen.index_key(id) LIMIT $4)),
doomed AS MATERIALIZED (SELECT ctid AS place FROM queen.dead_letters WHERE id = ANY (ARRAY(SELECT id FROM found)) ORDER BY id FOR UPDATE),
gone AS (DELETE FROM queen.dead_letters WHERE ctid = ANY (ARRAY(SELECT place FROM doomed)) RETURNING 1)
SELECT (SELECT count(*) FROM gone), (SELECT count(*) FROM found) >= $4, (SELECT at FROM until)
