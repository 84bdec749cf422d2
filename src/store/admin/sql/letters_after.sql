-- Reads a job's next dead letters, oldest first. The reason is NULL for those that its filters exclude. Only one branch runs.
-- $1 tenant, $2 queue, $3 group, $4 ids (none selects all), $5 characters of the reason, $6 and $7 the time and id to start after,
-- $8 cutoff, $9 the most rows, $10 pattern, $11 partition name, $12 partition ids, $13 whether to read those dated in the future instead
WITH span AS (SELECT CASE WHEN $13 THEN greatest($6::timestamptz, $8::timestamptz, clock_timestamp()) ELSE $6 END AS start,
  CASE WHEN $13 THEN 'infinity' ELSE $8 END AS cutoff)
SELECT id, failed_at, partition_id, queue_name, CASE WHEN ($3::text IS NULL OR group_name = $3)
  AND (cardinality($4::uuid[]) = 0 OR id = ANY ($4)) AND ($10::text IS NULL OR reason ~ $10) AND ($11::text IS NULL OR partition_name = $11)
  THEN queen.reason_start(reason, $5, $10) END AS reason
FROM span, LATERAL (
  (SELECT * FROM queen.letters_in($12) WHERE tenant = $1 AND (failed_at, id) > (start, $7::uuid) AND failed_at < cutoff ORDER BY failed_at, id LIMIT $9)
  UNION ALL (SELECT * FROM queen.dead_letters WHERE $12 IS NULL AND queue_id = (SELECT id FROM queen.queues WHERE tenant = $1 AND name = $2)
    AND (failed_at, id) > (start, $7) AND failed_at < cutoff ORDER BY failed_at, id LIMIT $9)
  UNION ALL (SELECT * FROM queen.dead_letters WHERE $12 IS NULL AND $2 IS NULL AND tenant = $1
    AND (failed_at, id) > (start, $7) AND failed_at < cutoff ORDER BY failed_at, id LIMIT $9)) d
ORDER BY failed_at, id
