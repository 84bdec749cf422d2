-- Locks the named partitions for a push, in id order, and returns a row for each one that exists. It also reads the
-- queue's options, so that the push never uses outdated ones. The partitions of a deleted queue are not found, although
-- their rows remain for a while.
--
--   $1 queue_ids int[]            $2 partition_names text[]       $3 checks_staged boolean
SELECT k.*, p.*, statement_timestamp() AS asked_at
FROM (
  SELECT * FROM (SELECT unnest($1::int[]) AS queue_id, unnest($2::text[]) AS name) u,
    LATERAL (
      SELECT dedup_window_seconds, encryption_enabled, $3::boolean AND EXISTS (
        SELECT FROM queen.staged_messages s WHERE s.tenant = q.tenant AND s.queue = q.name AND s.partition = u.name OFFSET 0) AS has_staged
      FROM queen.queues q
      WHERE id = u.queue_id AND (NOT fenced OR queen.check_queue(id)) OFFSET 0) q,
    LATERAL (
      SELECT id FROM queen.log_partitions
      WHERE queue_id = u.queue_id AND name BETWEEN u.name AND u.name ORDER BY name DESC LIMIT 1) n
  ORDER BY n.id) k,
  LATERAL (
    SELECT ctid::text AS address, last_offset, NOT queen.needs_listing(p, last_offset + 1) AS is_listed,
      last_write_at, last_id
    FROM queen.log_partitions p WHERE id BETWEEN k.id AND k.id ORDER BY id DESC LIMIT 1
    FOR NO KEY UPDATE OF p) p
