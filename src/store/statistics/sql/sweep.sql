-- Finds the changes that no broker has marked. It returns the next small queues in id order, and marks the others if their basis has changed.
-- A broker that has died may have changed any queue, so all that are not small are marked unless they were counted since.
--
-- $1 turn text, $2 after queue int, $3 queues_max bigint, $4 cost_max of all bigint, $5 cost_max of a small queue bigint
WITH page AS MATERIALIZED (SELECT * FROM (
    SELECT *, sum(CASE WHEN cost <= $5 THEN greatest(cost, 8) ELSE 0 END) OVER (ORDER BY id + 0) AS total, count(*) OVER () AS visited
    FROM (SELECT id, fenced, q AS queue FROM queen.queues q WHERE id > $2 ORDER BY id LIMIT $3) q,
      LATERAL (SELECT coalesce(min(cost), 0) AS cost, min(basis) AS counted_basis, min(counted_at) AS counted_at
        FROM queen.censuses WHERE queue_id = q.id) m) q WHERE total <= $4),
reached AS (UPDATE queen.turns SET reached = coalesce((SELECT max(id) FROM page HAVING max(visited) = $3 OR count(*) < max(visited)), 0)
  WHERE name = $1),
death AS MATERIALIZED (SELECT max(last_seen) + interval '10 seconds' AS at FROM queen.brokers WHERE last_seen < now() - interval '10 seconds'),
outdated AS (SELECT id FROM page q WHERE cost > $5 AND (counted_at > clock_timestamp() OR counted_basis <> (SELECT basis FROM queen.census_basis(queue))) UNION SELECT queue_id FROM queen.censuses WHERE due_at > now() AND cost > $5 AND (SELECT at FROM death) IS NOT NULL
    AND (counted_at < (SELECT at FROM death)) IS TRUE),
marked AS (UPDATE queen.censuses SET due_at = now() WHERE queue_id = ANY (ARRAY (
  SELECT m.queue_id FROM outdated o, LATERAL (SELECT queue_id FROM queen.censuses
    WHERE queue_id = o.id AND (due_at <= now()) IS NOT TRUE FOR UPDATE SKIP LOCKED) m))),
orphans AS (DELETE FROM queen.censuses WHERE queue_id = ANY (ARRAY (SELECT queue_id FROM queen.censuses m
  WHERE due_at < now() - interval '1 hour' AND (SELECT id FROM queen.queues WHERE id = m.queue_id) IS NULL FOR UPDATE SKIP LOCKED)))
SELECT id AS queue_id, cost FROM page WHERE cost <= $5 AND NOT fenced
