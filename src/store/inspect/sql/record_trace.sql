-- Stores a trace event, and updates the counters of its names.
--
-- $1 id, $2 partition, $3 partition_id, $4 transaction_id, $5 group_name, $6 event_type, $7 worker_id, $8 data, $9 names, $10 tenant
WITH trace AS (
  INSERT INTO queen.traces (id, partition, partition_id, transaction_id, group_name, event_type, worker_id,
    data, names, tenant)
  VALUES ($1, $2, $3, $4, $5, $6, $7, $8::json, $9, $10) RETURNING id, tenant, transaction_id, created_at),
counted AS (
  INSERT INTO queen.trace_totals AS t (tenant, name, trace_count, message_count, last_seen)
  SELECT trace.tenant, u.name, 1, 1, trace.created_at FROM trace, unnest($9) WITH ORDINALITY AS u (name, ord)
  ORDER BY u.ord
  ON CONFLICT (tenant, name) DO UPDATE SET trace_count = t.trace_count + 1,
    message_count = t.message_count + CASE WHEN EXISTS (
      SELECT 1 FROM queen.trace_names n WHERE queen.index_key(n.tenant) = t.tenant AND queen.index_key(md5(n.name)) = md5(t.name)
        AND queen.index_key(md5(n.transaction_id)) = md5($4)) THEN 0 ELSE 1 END,
    last_seen = greatest(t.last_seen, excluded.last_seen))
INSERT INTO queen.trace_names (tenant, name, created_at, trace_id, transaction_id)
SELECT trace.tenant, u.name, trace.created_at, trace.id, trace.transaction_id FROM trace, unnest($9) AS u (name)
