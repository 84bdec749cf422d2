-- Appends to partitions that other writers may have extended (`shared.rs`). `sql/append_shared.sql` describes the parameters.

-- Locks a partition, and returns its address. This is a function because it needs a new snapshot: a lock by an outdated address may have
-- taken the row's newest version already, and locking that again through the old version can deadlock with a waiting writer.
CREATE OR REPLACE FUNCTION queen.lock_newest_version(part bigint) RETURNS tid LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT ctid FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1 FOR NO KEY UPDATE);
END $$;
GRANT EXECUTE ON FUNCTION queen.lock_newest_version TO PUBLIC;

-- Stores each segment at the end of its partition, which is `shift` offsets later than the broker expected. Returns a row for each segment
-- that it stored, with the hashes at those offsets if the queue deduplicates.
--
-- This is a function because the hashes must be read with a snapshot from after the locks were taken. Only 0.8.0 passes `list_max`, which is
-- ignored.
CREATE OR REPLACE FUNCTION queen.append_shared(
    ids bigint[], hints text[], bases bigint[], counts int[], last_writes timestamptz[], last_ids uuid[], sizes int[], bodies bytea[],
    keys bytea[], dated_froms timestamptz[], dated_untils timestamptz[], not_before timestamptz, queue_ids int[], windows int[],
    encryptions boolean[], first_ids uuid[], shifts_max bigint[], list_max bigint)
RETURNS TABLE (nth int, address tid, shift bigint, stored_at timestamptz, previous_at timestamptz, other_hashes bytea[], other_dated boolean[])
LANGUAGE plpgsql ROWS 10 AS $$
DECLARE
    addresses constant tid[] := ARRAY (
        SELECT coalesce(
            (SELECT ctid FROM queen.log_partitions WHERE ctid BETWEEN u.hint AND u.hint AND id + 0 = u.id FOR NO KEY UPDATE),
            queen.lock_newest_version(u.id))
        FROM (SELECT unnest(ids), unnest(hints)::tid) AS u (id, hint));
    clock constant timestamptz := clock_timestamp();
BEGIN
    RETURN QUERY WITH written AS (
        UPDATE queen.log_partitions l
        SET last_offset = l.last_offset + u.count, last_id = u.last_id, last_write_at = p.at, created_at = coalesce(l.created_at, l.last_write_at)
        FROM (
            SELECT generate_series(1, cardinality(ids)), unnest(addresses), unnest(bases), unnest(counts), unnest(last_writes), unnest(first_ids),
                unnest(last_ids), unnest(sizes), unnest(bodies), unnest(keys), unnest(dated_froms), unnest(dated_untils), unnest(shifts_max),
                ARRAY (SELECT CASE WHEN NOT q.has_staged THEN q.id END FROM queen.expected_queues(queue_ids, windows, encryptions, NULL) q)
        ) AS u (nth, address, base, count, written_at, first_id, last_id, bytes, frames, hashes, dated_from, dated_until, shift_max, queues),
        LATERAL (
            SELECT id, last_write_at, last_offset + 1 - u.base AS shift, windows[array_position(queue_ids, queue_id)] <> 0 AS deduplicates,
                -- Messages must sort by (millisecond, id).
                greatest(clock, CASE WHEN last_offset < u.base OR last_id < u.first_id THEN last_write_at
                                     ELSE date_trunc('milliseconds', last_write_at) + interval '1 millisecond' END) AS at
            FROM queen.log_partitions WHERE ctid = u.address OFFSET 0) p,
        LATERAL (
            SELECT array_agg(t.hashes) AS hashes, array_agg(t.dated) AS dated, string_agg(t.hashes, '') AS packed
            FROM (SELECT hashes, dated FROM queen.log_txns
                  WHERE p.shift BETWEEN 1 AND u.shift_max AND partition_id = p.id AND base_offset >= u.base ORDER BY base_offset) t) o
        WHERE l.ctid = u.address AND statement_timestamp() >= not_before
          AND cardinality(queue_ids) = cardinality(u.queues) AND (l.queue_id = ANY (u.queues) OR NOT queen.has_staged(l.queue_id, l.name))
          AND CASE
              WHEN p.shift = 0 THEN p.last_write_at = u.written_at
              -- There are too many newer hashes, or some have been deleted.
              WHEN octet_length(o.packed) IS DISTINCT FROM 16 * p.shift THEN false
              -- A failover has replaced the last message that the broker knows.
              WHEN u.written_at IS DISTINCT FROM (
                  SELECT t.created_at FROM queen.log_txns t WHERE t.partition_id = p.id AND t.base_offset < u.base
                  ORDER BY t.base_offset DESC LIMIT 1) THEN false
              -- The times of a very busy partition must not run away from the clock. The broker can replace the ids instead.
              WHEN p.at > greatest(p.last_write_at, clock + interval '5 milliseconds') THEN false
              -- The hashes are compared even without deduplication, because a retry may have stored these very messages. For a few of
              -- them, searching the bytes is faster than hashing.
              WHEN u.count <= 16 THEN NOT EXISTS (
                  SELECT FROM generate_series(1, 16 * u.count, 16) i WHERE position(substring(u.hashes FROM i FOR 16) IN o.packed) > 0)
              ELSE NOT EXISTS (
                  SELECT substring(u.hashes FROM generate_series(1, 16 * u.count, 16) FOR 16)
                  INTERSECT
                  SELECT substring(o.packed FROM generate_series(1, octet_length(o.packed), 16) FOR 16))
          END
        RETURNING u.nth, l.ctid AS address, l.id, u.base + p.shift AS base, u.count, u.bytes, u.frames,
            CASE WHEN queen.needs_listing(l, u.base + p.shift) THEN l END AS unlisted,
            u.hashes, coalesce(p.at BETWEEN u.dated_from AND u.dated_until, false) AS dated, p.shift, p.at, p.last_write_at AS previous_at,
            CASE WHEN p.deduplicates THEN o.hashes END AS other_hashes, CASE WHEN p.deduplicates THEN o.dated END AS other_dated),
    segments AS (
        INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
        SELECT id, base, at, count, bytes, frames FROM written),
    txns AS (
        INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated, shifted_by)
        SELECT id, base, at, hashes, dated, nullif(w.shift, 0) FROM written w)
    SELECT w.nth, w.address, w.shift, w.at, w.previous_at, w.other_hashes, w.other_dated FROM written w
    WHERE unlisted IS NULL OR (SELECT queen.list_by_age(ARRAY (SELECT unlisted FROM written), ARRAY (SELECT base FROM written)));
END $$;
GRANT EXECUTE ON FUNCTION queen.append_shared TO PUBLIC;
