-- Keeps writes behind the messages that `queen.push` has committed (src/broker/catalog/staged_wait.rs).

-- Whether a partition has messages from `queen.push` that no broker has stored yet. An append calls this only after it has found such
-- messages in the queue. As a subquery, it would be initialized by every append.
CREATE OR REPLACE FUNCTION queen.has_staged(queue_key int, partition_key text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM (SELECT tenant, name FROM queen.queues WHERE id = queue_key OFFSET 0) q,
            LATERAL (SELECT FROM queen.staged_messages s
                     WHERE s.tenant = q.tenant AND s.queue = q.name AND s.partition = partition_key COLLATE "C" LIMIT 1) s);
END $$;
GRANT EXECUTE ON FUNCTION queen.has_staged TO PUBLIC;
