-- Counts the messages that a pop could lease now, and returns the seconds until the first delayed one is due.
--
-- $1 partition_ids bigint[], $2 group_id int, $3 batch bigint, $4 delay_seconds float8
SELECT coalesce(sum(CASE WHEN x.is_suspect THEN $3 ELSE m.messages END), 0)::bigint,
  extract(epoch FROM min(m.hidden) + make_interval(secs => $4) - clock_timestamp())::float8
FROM (SELECT id, $2::int AS group_id FROM unnest($1::bigint[]) AS u (id) OFFSET 0) u
CROSS JOIN queen.partition_by_id(u.id) p CROSS JOIN queen.position_of(u.group_id, p.id, p.log_start, p.last_offset, p.last_write_at) c
CROSS JOIN LATERAL (SELECT greatest(c.committed, c.handed_out, p.log_start - 1) AS done) d
LEFT JOIN LATERAL (
  SELECT k.due_from, q.ordered AND greatest(q.max_deliveries - 2, 1) <= (
      SELECT count(*) FROM unnest(k.expired_ends || k.batch_end) AS lease_end WHERE lease_end > d.done)
    OR EXISTS (SELECT FROM queen.deliveries WHERE k.due_from IS NOT NULL AND queen.index_key(partition_id) = u.id
      AND queen.index_key(group_id) = u.group_id AND queen.index_key(due_at) BETWEEN k.due_from AND statement_timestamp()
      AND queen.goes_alone(receives, failures, queen.expiries_of(expiries, lease_id), q.retry_limit,
        q.max_deliveries)) AS is_suspect
  FROM (SELECT ordered, retry_limit, max_deliveries FROM queen.queues WHERE id = p.queue_id OFFSET 0) q,
    LATERAL (SELECT expired_ends, batch_end,
        CASE WHEN next_due = least(due_marks[1], due_marks[2], due_marks[3], due_marks[4])
          THEN least(due_marks[1], due_marks[2], due_marks[3]) ELSE next_due END AS due_from
      FROM queen.cursor_by_key(u.id, u.group_id) WHERE q.max_deliveries > 0 OR NOT q.ordered) k OFFSET 0) x ON true
CROSS JOIN LATERAL (
  SELECT p.last_offset - d.done AS messages, NULL::timestamptz AS hidden WHERE $4 <= 0
  UNION ALL
  SELECT sum(greatest(s.base_offset + s.message_count - greatest(s.base_offset, d.done + 1), 0))
      FILTER (WHERE s.seen),
    min(s.created_at) FILTER (WHERE NOT s.seen)
  FROM (SELECT base_offset, message_count, created_at,
          created_at <= clock_timestamp() - make_interval(secs => $4)
            OR created_at > clock_timestamp() + make_interval(secs => greatest($4, 10)) AS seen
        FROM queen.log_segments
        WHERE partition_id = u.id AND base_offset <= p.last_offset AND base_offset >= coalesce((
          SELECT max(base_offset) FROM queen.log_segments
          WHERE partition_id = u.id AND base_offset <= d.done + 1), 0)
        ORDER BY base_offset LIMIT $3 + 1) s
  WHERE $4 > 0
  UNION ALL SELECT count(*), NULL FROM (SELECT FROM queen.deliveries
    WHERE c.handed_out IS NOT NULL AND queen.index_key(partition_id) = c.partition_id AND queen.index_key(group_id) = c.group_id
      AND queen.index_key(due_at) BETWEEN coalesce(x.due_from, c.next_due) AND statement_timestamp() LIMIT $3) due) m
WHERE c.wait_reason IS NULL
