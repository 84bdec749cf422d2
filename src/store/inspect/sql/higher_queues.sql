-- Finds for each group the queue that its pops by namespace or task serve first. A higher queue counts if the group works on it, and could take
-- more of its messages. The read is bounded: of each label it sees 10,000 queues, and examines the ten that are most likely to have a backlog.
-- A queue with more than 1,000 partitions is judged by its statistics, which cover all groups.
--
-- $1 group_ids int[]
WITH asked AS MATERIALIZED (SELECT g.id, g.name, q.priority, l.* FROM unnest($1::int[]) AS u (id),
  LATERAL (SELECT * FROM queen.consumer_groups WHERE id = u.id OFFSET 0) g,
  LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q, queen.label_pops(q, g.name) l
  WHERE q.paused_at IS NULL AND g.name <> ALL (q.paused_groups)),
busy AS MATERIALIZED (SELECT a.name, a.tenant, a.namespace, a.task, h.name AS queue, h.priority
  FROM (SELECT name, tenant, namespace, task, min(priority) AS priority FROM asked GROUP BY 1, 2, 3, 4 LIMIT 100) a,
  LATERAL (SELECT q.name, q.priority FROM (
      SELECT q.*, q::queen.queues AS options, t.partitions, t.leases, t.pending FROM (
          (SELECT * FROM queen.queues WHERE a.namespace <> '' AND queen.index_key(tenant) = a.tenant
             AND queen.index_key(namespace) = a.namespace LIMIT 10000)
          UNION ALL (SELECT * FROM queen.queues WHERE a.namespace = '' AND queen.index_key(tenant) = a.tenant
             AND queen.index_key(task) = a.task LIMIT 10000)) q
        LEFT JOIN LATERAL (SELECT * FROM queen.stats WHERE queue_id = q.id OFFSET 0) t ON true
      WHERE q.priority > a.priority AND a.task IN ('', q.task) AND q.paused_at IS NULL AND a.name <> ALL (q.paused_groups)
      ORDER BY t.pending > 0 IS TRUE DESC, q.priority DESC, q.name LIMIT 10) q,
      LATERAL (SELECT id FROM queen.consumer_groups WHERE queue_id = q.id AND name = a.name OFFSET 0) reader
    WHERE CASE WHEN q.partitions > 1000 THEN q.pending > q.leases AND q.leases > 0 ELSE (
      SELECT bool_or(s.created_at <= statement_timestamp() - make_interval(secs => q.delayed_processing)
          AND NOT queen.is_at_limit(q.options, p.id, reader.id, c.running, c.rate_at)
          AND (c.wait_reason IS NULL OR c.wait_reason = 'leased' AND c.batch_end < p.last_offset))
        AND bool_or(c.leased_until IS NOT NULL OR c.leased_messages > 0
          OR c.lease_acquired_at > statement_timestamp() - interval '10 seconds')
      FROM (SELECT * FROM queen.log_partitions WHERE queue_id = q.id LIMIT 1000) p,
        queen.position_of(reader.id, p.id, p.log_start, p.last_offset, p.last_write_at) c,
        queen.position_lag(p.id, c.group_id, c.committed, c.net_position, c.handed_out, c.next_due, p.log_start, p.last_offset) s) END
    ORDER BY q.priority DESC, q.name LIMIT 1) h)
SELECT DISTINCT ON (a.id) a.id, b.queue FROM asked a JOIN busy b USING (name, tenant, namespace, task)
WHERE b.priority > a.priority ORDER BY a.id, b.priority DESC, b.queue
