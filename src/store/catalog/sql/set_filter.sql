-- Sets or removes a group's filter, unless the group cannot have one. Returns no row if the queue or the group does not exist.
--
--   $1 tenant uuid     $2 queue_name text     $3 group_name text     $4 filter text (NULL removes it)
WITH found AS MATERIALIZED (
  SELECT g.*, q.id AS queue, q.profile IS NOT NULL AND $3 = '__QUEUE_MODE__' AS serves_sqs
  FROM queen.queues q, LATERAL (
    SELECT id, conflation, filter, filter_open FROM queen.consumer_groups WHERE queue_id = q.id AND name = $3::text
    FOR NO KEY UPDATE) g
  WHERE q.tenant = $1 AND q.name = $2),
changed AS (
  UPDATE queen.consumer_groups SET filter = $4::text, filter_open = false, conflation_open = conflation_open AND $4 IS NULL
  WHERE id = ANY (ARRAY (SELECT id FROM found
    WHERE (filter_open OR filter IS DISTINCT FROM $4) AND ($4 IS NULL OR NOT (conflation OR serves_sqs)))))
SELECT id, queue, conflation, serves_sqs, filter IS DISTINCT FROM $4 AS differs FROM found
