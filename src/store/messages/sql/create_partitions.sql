-- Creates the missing partitions without messages, except in deleted queues. A partition that this snapshot shows is left
-- out, because the queue's `initial_offset` would be outdated if retention had deleted it just now.
--
--   $1 queue_ids int[]            $2 names text[]
WITH kept AS MATERIALIZED (
  SELECT array_agg(id) AS ids, array_agg(initial_offset) AS bases FROM (
    SELECT id, initial_offset FROM queen.queues
    WHERE id = ANY ($1::int[]) AND (NOT fenced OR queen.check_queue(id)) ORDER BY id FOR KEY SHARE) q),
wanted AS (
  SELECT array_agg(nextval('queen.log_partitions_id_seq')) AS ids, array_agg(u.queue_id) AS queues, array_agg(u.name) AS names,
    array_agg(q.base) AS bases, array_agg(q.base - 1) AS last_offsets
  FROM kept k, unnest($1, $2::text[]) AS u (queue_id, name), LATERAL (SELECT k.bases[array_position(k.ids, u.queue_id)]) AS q (base)
  WHERE u.queue_id = ANY (k.ids) AND (SELECT id FROM queen.partition_by_name(u.queue_id, u.name)) IS NULL)
SELECT count(*) FROM wanted, queen.insert_partitions(ids, queues, names, bases, last_offsets, NULL)
