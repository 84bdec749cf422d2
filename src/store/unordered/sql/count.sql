-- Counts a group's unfinished messages in all partitions of a queue, or in the listed ones.
-- $1 tenant, $2 queue, $3 queue id, $4 group id, $5 retention in seconds, $6 delay in seconds, $7 the most partitions to return, $8 whether
-- to skip dead row versions, $9 partition ids or NULL
SELECT (coalesce(s.visible, 0) + t.due)::bigint AS visible, coalesce(s.hidden, 0)::bigint AS hidden,
  (coalesce(s.delayed, 0) + t.total - t.due)::bigint AS delayed, s.partitions,
  CASE WHEN coalesce(cardinality(s.unfinished), 0) <= $7 THEN coalesce(s.unfinished, '{}') END AS unfinished
FROM (SELECT sum(undelayed - handed + coalesce(d.unfinished - d.leased, 0) - f.waiting) AS visible, sum(d.leased) AS hidden,
    sum(greatest(p.last_offset - undelayed, 0) + f.waiting) AS delayed, count(*) AS partitions,
    array_agg(p.id) FILTER (WHERE p.last_offset > handed OR d.unfinished > 0) AS unfinished
  FROM (SELECT id, log_start, last_offset FROM queen.descending_page($3, NULL, NULL, $8) WHERE $9::bigint[] IS NULL
    UNION ALL SELECT n.id, n.log_start, n.last_offset FROM unnest($9) AS u (id), queen.partition_by_id(u.id) n WHERE (n.queue_id = $3) IS TRUE) p
  LEFT JOIN queen.cursor_by_key(p.id, $4) c ON true,
  queen.last_expired(p.id, greatest(c.committed, p.log_start - 1), CASE WHEN $5 > 0 THEN p.last_offset END, statement_timestamp(), $5) expired,
  greatest(c.handed_out, expired) handed,
  queen.last_undelayed(p.id, handed, p.last_offset, statement_timestamp(), $6) undelayed,
  queen.count_deliveries(p.id, $4, expired, c.handed_out, c.next_due) d,
  LATERAL (SELECT count(*) AS waiting FROM queen.deliveries WHERE d.retry_at IS NOT NULL AND queen.index_key(group_id) = $4
    AND queen.index_key(partition_id) = p.id AND queen.index_key(due_at) > statement_timestamp() AND is_waiting
    AND log_offset - 1 > (SELECT queen.finished_to(p.id, $4, expired, c.handed_out))) f) s,
(SELECT count(*) AS total, count(*) FILTER (WHERE deliver_at <= statement_timestamp()) AS due FROM queen.pending_timers($1, $2)) t
