-- The messages that groups have received and not finished, by partition name and offset.
--
--   $1 queue_id int               $2 group text (NULL for all)     $3 states text[]
--   $4 from_partition text        $5 from_offset bigint (within that partition)
--   $6 to_offset bigint (if not NULL, only that partition is read) $7 limit bigint (NULL for none)
SELECT p.id AS partition_id, p.name AS partition_name, g.id AS group_id, g.name AS group_name, j.*
FROM (
  SELECT id, name, log_start, last_offset, CASE WHEN name = $4 THEN $5::bigint ELSE 0 END AS low,
    coalesce($6::bigint, last_offset) AS high
  FROM queen.log_partitions WHERE queue_id = $1 AND name >= $4::text ORDER BY name LIMIT CASE WHEN $6 IS NOT NULL THEN 1 END) p
CROSS JOIN LATERAL (
  WITH named AS MATERIALIZED (
    SELECT id, name, conflation FROM queen.consumer_groups WHERE queue_id = $1 AND name = $2::text
    UNION ALL SELECT id, name, conflation FROM queen.consumer_groups WHERE queue_id = $1 AND $2 IS NULL)
  SELECT * FROM named WHERE $6 IS NULL OR p.name = $4 OFFSET 0) g
CROSS JOIN LATERAL queen.jobs_of_cursor(p.id, p.log_start, p.last_offset, g.id, g.name, g.conflation, p.low, p.high) j
WHERE j.state = ANY ($3::text[])
-- Lateral joins keep the order of their inputs. A final sort could make every page read all partitions.
LIMIT $7::bigint
