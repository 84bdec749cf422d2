-- The part of a retention step that needs the partitions' locks (`steps.rs`).

-- Deletes each partition's segments and hashes from the low offset up to the high one, unless that is NULL, and sets its `kept_end`. It
-- returns the partitions that it changed, and whether they still belong in the age lists. `hash_rows` is the total of all. It skips a
-- partition that is locked, or no longer begins at a low offset. `addresses` are hints. Hashes that a spool may need move to
-- `queen.spool_hashes` (`spool_hashes.rs`).
--
-- This is a function because the deletion needs a snapshot from after the locks were taken. Until then, a push can append, and a
-- compaction can move the rows.
CREATE OR REPLACE FUNCTION queen.trim_log(ids bigint[], addresses tid[], log_lows bigint[], log_highs bigint[], txns_lows bigint[],
    txns_highs bigint[], kept_ends bigint[])
RETURNS TABLE (partition bigint, has_segments boolean, has_hashes boolean, hash_rows bigint) LANGUAGE plpgsql AS $$
DECLARE
    locked tid[];
BEGIN
    IF ids IS NULL THEN
        RETURN;
    END IF;
    FOR attempt IN 1..2 LOOP
        -- Locks by ctid, because an index scan with SKIP LOCKED would continue through all old versions of a locked row.
        locked := ARRAY (
            SELECT coalesce(
                (SELECT ctid FROM queen.log_partitions WHERE ctid = u.address AND id + 0 = u.id FOR NO KEY UPDATE SKIP LOCKED),
                (SELECT ctid FROM queen.log_partitions
                 WHERE ctid = (SELECT ctid FROM queen.log_partitions WHERE id BETWEEN u.id AND u.id ORDER BY id DESC LIMIT 1)
                 FOR NO KEY UPDATE SKIP LOCKED))
            FROM (SELECT unnest(ids), unnest(addresses)) AS u (id, address));
        EXIT WHEN attempt = 2 OR num_nonnulls(VARIADIC locked) > 0;
        -- Pushes can keep a partition locked almost constantly. Waiting blocks no other partition here, and the flush that releases
        -- this one usually releases several.
        PERFORM queen.await_partition(ids[1 + floor(random() * cardinality(ids))::int]);
    END LOOP;

    RETURN QUERY WITH moved AS (
        UPDATE queen.log_partitions p
        SET log_start = coalesce(u.log_high, p.log_start), txns_start = coalesce(u.txns_high, p.txns_start),
            kept_end = CASE WHEN u.log_low IS NULL THEN p.kept_end ELSE u.kept_end END
        FROM (SELECT unnest(locked), unnest(log_lows), unnest(log_highs), unnest(txns_lows), unnest(txns_highs), unnest(kept_ends))
            AS u (address, log_low, log_high, txns_low, txns_high, kept_end)
        WHERE p.ctid = u.address AND (p.log_start <> u.log_low OR p.txns_start <> u.txns_low) IS NOT TRUE
        RETURNING p.id, p.last_offset >= greatest(p.log_start, p.kept_end) AS has_segments, p.last_offset >= p.txns_start AS has_hashes,
            u.log_low, u.log_high, u.txns_low, u.txns_high),
    segments AS (
        DELETE FROM queen.log_segments s USING moved m
        WHERE s.partition_id = ANY (ARRAY[m.id]) AND s.base_offset >= m.log_low AND s.base_offset < m.log_high),
    hashes AS (
        DELETE FROM queen.log_txns t USING moved m
        WHERE t.partition_id = ANY (ARRAY[m.id]) AND t.base_offset >= m.txns_low AND t.base_offset < m.txns_high
        RETURNING t.partition_id, t.base_offset, t.created_at, t.hashes, t.shifted_by),
    kept AS (
        INSERT INTO queen.spool_hashes (partition_id, base_offset, created_at, hashes, shifted_by)
        SELECT * FROM hashes h WHERE h.created_at <= (SELECT max(written_until) FROM queen.undrained_spools)
        ON CONFLICT DO NOTHING)
    SELECT m.id, m.has_segments, m.has_hashes, (SELECT count(*) FROM hashes) FROM moved m;
END $$;
GRANT EXECUTE ON FUNCTION queen.trim_log TO PUBLIC;

-- Only release 0.8.0 calls this. It does not know `keepLastMessage`, so it must not delete the segments of such a queue.
CREATE OR REPLACE FUNCTION queen.trim_partitions(kind int, ids bigint[], starts bigint[], ends bigint[])
RETURNS TABLE (trimmed_id bigint, is_empty boolean) LANGUAGE plpgsql STRICT AS $$
BEGIN
    IF kind = 1 THEN
        RETURN QUERY SELECT partition, NOT has_hashes FROM queen.trim_log(ids, NULL, NULL, NULL, starts, ends, NULL);
    ELSE
        RETURN QUERY SELECT partition, NOT has_segments FROM (
            SELECT array_agg(u.id) AS ids, array_agg(u.low) AS lows, array_agg(u.high) AS highs
            FROM unnest(ids, starts, ends) AS u (id, low, high), queen.partition_by_id(u.id) p
            WHERE (SELECT NOT queen.keeps_last(q) FROM queen.queues q WHERE q.id = p.queue_id)) v,
            queen.trim_log(v.ids, NULL, v.lows, v.highs, NULL, NULL, NULL);
    END IF;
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
