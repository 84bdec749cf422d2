-- Returns the names of the recently written partitions and of those in the preceding CTE `selected`, and the number of the others. There is
-- no row if the search is too costly or finds too many. `age(xmin) >= 0` excludes rows frozen billions of transactions ago, whose age has
-- wrapped around to negative.
-- $1 tenant, $5 the oldest transaction that counts, $6 the most bytes of names, $7 spare pages
scanned AS MATERIALIZED (
  -- One scan lists the changed partitions and counts the unchanged ones, which are grouped under a NULL name.
  SELECT q.name AS queue, p.* FROM (SELECT id, name FROM queen.queues WHERE tenant = $1 OFFSET 0) q, LATERAL (SELECT name, count(*) FROM (
    SELECT CASE WHEN age(xmin) <= (SELECT age($5::bigint::text::xid8::xid)) AND age(xmin) >= 0 THEN name END AS name
    FROM queen.log_partitions WHERE queue_id = q.id OFFSET 0) own GROUP BY name) p),
changed AS MATERIALIZED (SELECT queue, name FROM scanned WHERE name IS NOT NULL
  UNION SELECT q.name, p.name FROM (SELECT partition_id FROM queen.log_consumers
      WHERE age(xmin) <= (SELECT age($5::bigint::text::xid8::xid)) AND age(xmin) >= 0 OFFSET 0) c,
    LATERAL (SELECT queue_id, name FROM queen.log_partitions WHERE id = c.partition_id LIMIT 1) p,
    LATERAL (SELECT name FROM queen.queues WHERE id = p.queue_id AND (tenant = $1) IS TRUE OFFSET 0) q
  UNION SELECT * FROM selected LIMIT $6::bigint / 3)
SELECT names, total - (SELECT count(*) FROM changed) FROM (
  SELECT total, CASE WHEN pg_relation_size('queen.log_consumers') / current_setting('block_size')::int <= total + $7::bigint
    THEN (SELECT coalesce(json_object_agg(queue, names), '{}')
      FROM (SELECT queue, array_to_json(array_agg(name)) AS names FROM changed GROUP BY queue) queues) END AS names
  FROM (SELECT coalesce(sum(count), 0)::bigint AS total FROM scanned) counted OFFSET 0) listed
WHERE octet_length(names::text) <= $6
