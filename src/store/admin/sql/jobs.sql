-- The messages that groups have received and not finished, by partition name and offset. A message is `pending` if it
-- only lost its lease together with another one.
--
--   $1 queue_id int               $2 group text (NULL for all)     $3 states text[]
--   $4 from_partition text        $5 from_offset bigint (within that partition)
--   $6 to_offset bigint (if not NULL, only that partition is read) $7 limit bigint (NULL for none)
SELECT p.id AS partition_id, p.name AS partition_name, g.id AS group_id, g.name AS group_name, j.*,
  coalesce(j.due_at <= statement_timestamp(), true) AS is_due
FROM (
  SELECT id, name, log_start, last_offset, CASE WHEN name = $4 THEN $5::bigint ELSE 0 END AS low,
    coalesce($6::bigint, last_offset) AS high
  FROM queen.log_partitions WHERE queue_id = $1 AND name >= $4::text ORDER BY name LIMIT CASE WHEN $6 IS NOT NULL THEN 1 END) p
CROSS JOIN LATERAL (
  WITH named AS MATERIALIZED (
    SELECT id, name, conflation FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2::text
    UNION ALL SELECT id, name, conflation FROM queen.consumer_groups WHERE queue_id = $1 AND $2 IS NULL)
  SELECT * FROM named WHERE $6 IS NULL OR p.name = $4 OFFSET 0) g
CROSS JOIN LATERAL (
  SELECT *, greatest(committed + 1, p.log_start) AS first, coalesce(batch_end, attempt_end) AS last,
    queen.error_offset(last_error) AS failed
  FROM queen.log_consumers WHERE partition_id = p.id AND group_id BETWEEN g.id AND g.id ORDER BY group_id DESC LIMIT 1) c
CROSS JOIN LATERAL (
  (SELECT * FROM (
    SELECT log_offset, receives AS attempts, failures, lease_id, due_at, last_error,
      CASE WHEN lease_id IS NOT NULL AND due_at > statement_timestamp() THEN 'running'
        WHEN failures + expiries > 0 OR num_nonnulls(lease_id, last_error) > 0 OR due_at > statement_timestamp() THEN 'retrying'
        ELSE 'pending' END AS state
    FROM queen.deliveries WHERE c.handed_out IS NOT NULL AND partition_id = p.id AND group_id = g.id
      AND log_offset BETWEEN greatest(c.first, p.low) AND p.high) d
   WHERE state = ANY ($3::text[]) AND (SELECT group_name = g.name FROM queen.group_replays
     WHERE partition_id = p.id AND log_offset = d.log_offset) IS NOT FALSE
   ORDER BY log_offset LIMIT $7::bigint)
  UNION ALL
  SELECT * FROM (
    SELECT o, coalesce(c.attempts, 0), CASE WHEN is_failed THEN c.batch_retry_count ELSE 0 END, c.worker_id,
      coalesce(c.lease_expires_at, c.not_before), CASE WHEN o = c.failed THEN c.last_error END,
      CASE WHEN c.lease_expires_at > statement_timestamp() THEN 'running'
        WHEN is_failed AND (c.batch_retry_count > 0 OR o = c.failed OR c.worker_id IS NOT NULL OR c.not_before > statement_timestamp())
        THEN 'retrying' ELSE 'pending' END AS state
    FROM (
      -- The retry state belongs to the message that a nack has named, or else to the first one.
      SELECT o, o = coalesce(min(o) FILTER (WHERE o = c.failed) OVER (), min(o) OVER ()) AS is_failed
      FROM generate_series(greatest(c.first, CASE WHEN g.conflation THEN c.last END),
        least(coalesce(c.last, c.committed + 1), p.last_offset)) o
      WHERE c.handed_out IS NULL AND (SELECT group_name = g.name FROM queen.group_replays
        WHERE partition_id = p.id AND log_offset = o) IS NOT FALSE) m) m
  WHERE state = ANY ($3) AND o BETWEEN p.low AND p.high
  ORDER BY 1) j
WHERE c.batch_retry_count > 0 OR num_nonnulls(c.handed_out, c.last, c.not_before, c.failed) > 0
-- Lateral joins keep the order of their inputs. A final sort could make every page read all partitions.
LIMIT $7
