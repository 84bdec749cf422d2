-- A group in mode `new` skips what was committed before it registered. A message from queen.push gets its offset later, so the transaction
-- that stores it moves the cursors of the groups that have registered in between.

-- Moves the cursors of groups in mode new past the staged messages that were committed before the groups registered.
CREATE OR REPLACE FUNCTION queen.skip_staged(queue_ids integer[], partition_ids bigint[], offsets bigint[], writers xid8[]) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '500ms' AS $$
DECLARE
    run record;
    address tid;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(1380404590, bucket) FROM (SELECT DISTINCT unnest(queue_ids) % 64 AS bucket ORDER BY 1) b;
    -- A run is the first messages of a partition, up to the first one that was committed after the group registered.
    -- Groups times partitions can be millions, which would never finish. Groups beyond the two limits receive the messages.
    FOR run IN
        WITH runs AS MATERIALIZED (
            SELECT g.id AS group_id, r.* FROM (
                SELECT queue_id, array_agg(partition_id) AS ids, array_agg(at) AS ats, array_agg(writer) AS xids,
                    (array_agg(writer ORDER BY writer))[1] AS oldest
                FROM unnest(queue_ids, partition_ids, offsets, writers) AS u (queue_id, partition_id, at, writer) GROUP BY 1) q,
            LATERAL (
                SELECT id, coalesce(snapshot, subscription_snapshot) AS seen FROM queen.consumer_groups
                WHERE queue_id + 0 = q.queue_id AND mode = 'new' AND seeks IS NULL AND NOT fenced
                  AND pg_snapshot_xmax(coalesce(snapshot, subscription_snapshot)) > q.oldest
                  AND snapshot_origin = (SELECT queen.xid_origin())
                LIMIT 500000 / cardinality(offsets) FOR KEY SHARE SKIP LOCKED) g,
            LATERAL (
                SELECT partition_id, min(at) AS first,
                    coalesce(min(at) FILTER (WHERE NOT pg_visible_in_snapshot(writer, g.seen)) - 1, max(at)) AS last
                FROM unnest(q.ids, q.ats, q.xids) AS m (partition_id, at, writer)
                GROUP BY 1 HAVING max(at) - min(at) + 1 = count(*)) r
            WHERE first <= last LIMIT 10000)
        SELECT *, (partition_id, group_id) IN (
            SELECT k.* FROM (SELECT array_agg(partition_id) AS ids, array_agg(group_id) AS groups FROM runs) a,
                queen.lock_cursor_keys(a.ids, a.groups) k) AS has_cursor
        FROM runs ORDER BY partition_id, group_id
    LOOP
        IF NOT run.has_cursor THEN
            -- A partition that this transaction is about to create has no row yet.
            INSERT INTO queen.log_consumers (partition_id, group_id, committed)
            SELECT run.partition_id, g.id, run.last FROM queen.consumer_groups g
            WHERE g.id = run.group_id AND g.seeks IS NULL AND run.first - 1 = coalesce((
                SELECT queen.last_skipped(p.id, p.log_start, p.last_offset, queen.start_time(g.subscribed_at, g.registered_at),
                                          g.snapshot, g.snapshot_origin)
                FROM queen.log_partitions p WHERE p.id BETWEEN run.partition_id AND run.partition_id ORDER BY p.id DESC LIMIT 1), -1);
            CONTINUE;
        END IF;
        -- Only a cursor that is directly before the run can move without passing a message that the group must receive.
        SELECT ctid INTO address FROM queen.log_consumers
        WHERE partition_id = run.partition_id AND group_id BETWEEN run.group_id AND run.group_id
          AND greatest(handed_out, committed) = run.first - 1 AND worker_id IS NULL
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        -- A seek may have put the cursor there since the groups were read.
        CONTINUE WHEN address IS NULL OR (SELECT seeks IS NOT NULL FROM queen.consumer_groups WHERE id = run.group_id);
        -- On an unordered queue, earlier messages may be unfinished. `committed` then passes the run later, and counts it as consumed.
        UPDATE queen.log_consumers SET committed = CASE WHEN committed = run.first - 1 THEN run.last ELSE committed END,
            handed_out = CASE WHEN handed_out IS NOT NULL THEN run.last END, total_consumed = coalesce(total_consumed, committed + 1)
        WHERE ctid = address;
    END LOOP;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    -- Other pushes share this transaction. Delivering the messages is better than delaying those.
    RETURN;
END $$;
GRANT EXECUTE ON FUNCTION queen.skip_staged TO PUBLIC;
