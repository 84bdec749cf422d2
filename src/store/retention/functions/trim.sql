-- The part of a retention step that needs the partitions' locks (`steps.rs`).

-- Deletes the segments (kind 0) or hashes (kind 1) of each partition from the offset in `starts` up to the one in `ends`, and returns the
-- partitions that it changed. It skips a partition that is locked, or no longer begins at its start. Hashes that a spool may
-- need move to `queen.spool_hashes` (`spool_hashes.rs`).
--
-- This is a function because the deletion needs a snapshot from after the locks were taken. Until then, a push can append, and a
-- compaction can move the rows.
CREATE OR REPLACE FUNCTION queen.trim_partitions(kind int, ids bigint[], starts bigint[], ends bigint[])
RETURNS TABLE (trimmed_id bigint, is_empty boolean) LANGUAGE plpgsql STRICT AS $$
DECLARE
    addresses tid[];
    kept_until constant timestamptz := CASE kind WHEN 1 THEN (SELECT max(written_until) FROM queen.undrained_spools) END;
BEGIN
    FOR attempt IN 1..2 LOOP
        -- Locks by ctid, because an index scan with SKIP LOCKED would continue through all old versions of a locked row.
        addresses := ARRAY (
            SELECT (SELECT ctid FROM queen.log_partitions
                    WHERE ctid = (SELECT ctid FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id ORDER BY id DESC LIMIT 1)
                    FOR NO KEY UPDATE SKIP LOCKED)
            FROM unnest(ids) AS u (id));
        EXIT WHEN attempt = 2 OR num_nonnulls(VARIADIC addresses) > 0;
        -- Pushes can keep a partition locked almost constantly. Waiting blocks no other partition here, and the flush that releases
        -- this one usually releases several.
        PERFORM queen.await_partition(ids[1 + floor(random() * cardinality(ids))::int]);
    END LOOP;

    RETURN QUERY WITH moved AS (
        UPDATE queen.log_partitions p
        SET log_start = CASE kind WHEN 0 THEN u.high ELSE p.log_start END, txns_start = CASE kind WHEN 1 THEN u.high ELSE p.txns_start END
        FROM unnest(addresses, starts, ends) AS u (address, low, high)
        WHERE p.ctid = u.address AND u.low = CASE kind WHEN 0 THEN p.log_start ELSE p.txns_start END
        RETURNING p.id, p.last_offset, u.low, u.high),
    segments AS (
        DELETE FROM queen.log_segments s USING moved m
        WHERE kind = 0 AND s.partition_id = ANY (ARRAY[m.id]) AND s.base_offset >= m.low AND s.base_offset < m.high),
    hashes AS (
        DELETE FROM queen.log_txns t USING moved m
        WHERE kind = 1 AND t.partition_id = ANY (ARRAY[m.id]) AND t.base_offset >= m.low AND t.base_offset < m.high
        RETURNING t.*),
    kept AS (
        INSERT INTO queen.spool_hashes (partition_id, base_offset, created_at, hashes, shifted_by)
        SELECT h.partition_id, h.base_offset, h.created_at, h.hashes, h.shifted_by FROM hashes h WHERE h.created_at <= kept_until
        ON CONFLICT DO NOTHING)
    SELECT m.id, m.last_offset < m.high FROM moved m;
END $$;
GRANT EXECUTE ON FUNCTION queen.trim_partitions TO PUBLIC;

-- Locks a partition if it becomes free soon. The wait is short, because the caller has already decided what to delete.
CREATE OR REPLACE FUNCTION queen.await_partition(partition bigint) RETURNS void LANGUAGE plpgsql SET lock_timeout = '100ms' AS $$
BEGIN
    PERFORM FROM queen.log_partitions WHERE id BETWEEN partition AND partition ORDER BY id DESC LIMIT 1 FOR NO KEY UPDATE;
EXCEPTION WHEN lock_not_available THEN
    RETURN;
END $$;
GRANT EXECUTE ON FUNCTION queen.await_partition TO PUBLIC;
