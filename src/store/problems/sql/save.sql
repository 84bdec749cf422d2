-- Writes only the rows that have changed. It locks them by id, and the deletion runs last and skips locked rows, so two brokers cannot
-- deadlock.
-- $1 the sources whose problems are replaced, $2 the new problems as JSON
WITH found AS MATERIALIZED (
  SELECT DISTINCT ON (id) * FROM jsonb_populate_recordset(NULL::queen.problems, $2)),
ended AS (DELETE FROM queen.problems WHERE id = ANY (ARRAY (
  SELECT id FROM queen.problems WHERE (source IN (SELECT unnest($1::text[]))) IS TRUE
    AND id NOT IN (SELECT id FROM found) FOR UPDATE SKIP LOCKED)))
INSERT INTO queen.problems AS p
  (id, source, kind, is_critical, tenant, queue, group_name, since, title, found, remedy, command, amount, unit)
SELECT id, source, kind, is_critical, tenant, queue, group_name, least(since, now()), title, found, remedy, command, amount, unit
FROM found f WHERE (SELECT o.since <= least(f.since, now()) + interval '2 seconds'
    AND (o.source, o.is_critical, o.title, o.found, o.remedy, o.command, o.amount)
      = (f.source, f.is_critical, f.title, f.found, f.remedy, f.command, f.amount)
  FROM queen.problems o WHERE o.id = f.id) IS NOT TRUE ORDER BY id
ON CONFLICT (id) DO UPDATE SET since = least(p.since, excluded.since),
  (source, is_critical, group_name, title, found, remedy, command, amount, unit) = (excluded.source, excluded.is_critical,
    excluded.group_name, excluded.title, excluded.found, excluded.remedy, excluded.command, excluded.amount, excluded.unit)
