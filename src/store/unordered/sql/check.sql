-- Finds out when each cursor can next deliver a message, by the rules of `queen.plan_claim`, `queen.take_messages` and
-- `queen.receive_messages`. A time that is too early only costs an empty claim, but one that is too late strands messages.
-- The pauses and limits of whole groups and blocked suspects are left to the pops. `checks.rs` explains the result.
--
--   $1 group_ids int[]            $2 partition_ids bigint[]    $3 ignores_order boolean[]
--   $4 window_messages bigint     $5 narrow_span bigint
SELECT date_part('epoch', CASE WHEN wait.is_last THEN c.held_until ELSE message.at END - statement_timestamp()) AS seconds,
  c.handed_out IS NOT NULL AS is_behind,
  (limits.until IS NOT NULL OR CASE
    WHEN c.leased_until IS NOT NULL THEN p.last_offset > c.batch_end
    WHEN order_kept.is_held THEN log.has_new
    ELSE next.at IN (d.retry_at, new.at) END) IS TRUE AS ends_with_message,
  (limits.until IS NULL AND CASE
    WHEN wait.is_last THEN false
    WHEN c.leased_until IS NOT NULL THEN false
    WHEN order_kept.is_held THEN NOT log.has_new
    ELSE NOT q.ordered OR c.handed_out IS NOT NULL OR q.window_buffer > 0 END) IS TRUE AS admits_new,
  (order_kept.is_held OR CASE WHEN limits.until IS NOT NULL THEN q.max_concurrency_per_partition > 0
    WHEN c.is_narrow THEN d.has_follow_up ELSE head.due_at IS NOT NULL END) IS TRUE AS awaits_ack
FROM unnest($1::int[], $2::bigint[], $3::boolean[]) WITH ORDINALITY AS u (group_id, id, ignores_order, nth)
LEFT JOIN LATERAL (
  SELECT queue_id, last_offset, log_start FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id ORDER BY id DESC LIMIT 1) p ON true
LEFT JOIN LATERAL (
  SELECT ordered, delayed_processing, window_buffer, max_concurrency_per_partition, max_rate_per_partition,
    (profile ->> 'fifo' = 'true') IS TRUE AS is_fifo
  FROM queen.queues WHERE id = p.queue_id LIMIT 1) q ON true
LEFT JOIN LATERAL (
  SELECT committed, batch_end, attempt_end, handed_out, handed_at, next_due, running, rate_at, w.leased_until, handed_out - committed <= $5 AS is_narrow,
    CASE WHEN w.until > statement_timestamp() THEN least(w.until, statement_timestamp() + interval '1 day') END AS held_until
  FROM queen.log_consumers c, queen.cursor_wait(c, q.ordered, statement_timestamp()) w
  WHERE p.queue_id IS NOT NULL AND partition_id = u.id AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1) c ON true
CROSS JOIN LATERAL (
  SELECT delivered, p.last_offset > delivered AS has_new, (c.attempt_end > delivered) IS TRUE AS is_redelivery
  FROM (SELECT greatest(c.committed, c.handed_out, p.log_start - 1) AS delivered) offsets) log
-- When the first message without a delivery row can be delivered. A commit time far in the future holds nothing back.
CROSS JOIN LATERAL (
  SELECT CASE WHEN log.has_new THEN greatest(statement_timestamp(),
    CASE WHEN q.delayed_processing > 0 OR q.window_buffer > 0 THEN (
      SELECT max(stored.at + make_interval(secs => seconds))
      FROM queen.stored_at(u.id, log.delivered + 1) stored (at), unnest(ARRAY[
        CASE WHEN q.ordered OR NOT log.is_redelivery THEN q.delayed_processing END,
        CASE WHEN q.ordered AND NOT log.is_redelivery AND p.last_offset - log.delivered < $4 THEN q.window_buffer END]) seconds
      WHERE seconds > 0 AND stored.at <= statement_timestamp() + make_interval(secs => greatest(seconds, 10))) END) END AS at
  OFFSET 0) new
-- A delivery whose message has expired counts only while it is leased. A follow-up counts only once it is the first.
CROSS JOIN LATERAL (
  SELECT min(due_at) FILTER (WHERE is_waiting IS NOT TRUE) AS due_at, min(due_at) FILTER (WHERE lease_id IS NULL) AS retry_at,
    bool_or(is_waiting) AS has_follow_up
  FROM queen.deliveries WHERE c.is_narrow AND partition_id = u.id AND group_id = u.group_id AND log_offset > c.committed
    AND (log_offset >= p.log_start OR lease_id IS NOT NULL AND due_at > statement_timestamp()) IS TRUE) d
LEFT JOIN LATERAL (
  SELECT is_waiting, due_at FROM queen.deliveries
  WHERE (NOT c.is_narrow OR d.has_follow_up OR q.is_fifo AND d.due_at IS NOT NULL)
    AND partition_id = u.id AND group_id = u.group_id AND log_offset > c.committed
    AND (log_offset >= p.log_start OR NOT q.is_fifo AND lease_id IS NOT NULL AND due_at > statement_timestamp()) IS TRUE
  ORDER BY log_offset LIMIT 1) head ON true
CROSS JOIN LATERAL (SELECT q.is_fifo AND NOT u.ignores_order AND head.due_at IS NOT NULL AS is_held) order_kept
CROSS JOIN LATERAL (
  SELECT CASE
    WHEN c.leased_until IS NOT NULL THEN CASE WHEN log.has_new THEN c.leased_until END
    WHEN head.is_waiting THEN statement_timestamp()
    WHEN order_kept.is_held THEN head.due_at
    WHEN c.is_narrow IS NOT FALSE OR head.due_at IS NULL THEN least(new.at, d.due_at)
    WHEN c.next_due > statement_timestamp() THEN least(new.at, c.next_due)
    ELSE least(new.at, queen.find_next_due(u.id, u.group_id, c.next_due, statement_timestamp(), c.handed_at)) END AS at
  OFFSET 0) next
CROSS JOIN LATERAL (
  SELECT CASE WHEN next.at <= statement_timestamp() AND NOT q.ordered AND (c.running IS NOT NULL OR c.rate_at IS NOT NULL)
    THEN queen.limited_until(u.id, u.group_id, c.running, c.rate_at, q.max_concurrency_per_partition, q.max_rate_per_partition,
      statement_timestamp()) END AS until
  OFFSET 0) limits
CROSS JOIN LATERAL (
  SELECT coalesce(limits.until, next.at, CASE WHEN c.is_narrow AND c.next_due > statement_timestamp() THEN c.next_due END) AS at) message
CROSS JOIN LATERAL (SELECT c.held_until > message.at AS is_last) wait
ORDER BY u.nth
