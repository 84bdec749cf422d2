-- The steps that the appends share, or that only some of them need. The headers of `sql/append_*.sql` describe the parameters.

-- Returns the queues that still exist, are not blocked by a tenant move, and have the options that the broker expects. `has_staged` says
-- that the queue has messages from `queen.push` which an append must not overtake. That rule applies if `follows_staged` is true, or if it
-- is NULL and the queue is ordered. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.expected_queues(ids int[], windows int[], encryptions boolean[], follows_staged boolean)
RETURNS TABLE (id int, has_staged boolean) LANGUAGE sql STABLE AS $$
    SELECT q.id, coalesce(follows_staged, q.ordered)
        AND EXISTS (SELECT FROM queen.staged_messages s WHERE s.tenant = q.tenant AND s.queue = q.name OFFSET 0)
    FROM queen.queues q
    WHERE q.id = ANY (ids) AND NOT q.fenced AND q.dedup_window_seconds = windows[array_position(ids, q.id)]
      AND q.encryption_enabled = encryptions[array_position(ids, q.id)]
$$;
GRANT EXECUTE ON FUNCTION queen.expected_queues TO PUBLIC;

-- Creates each partition of `names` with its first segment, if the name is still free, and returns those that it created.
CREATE OR REPLACE FUNCTION queen.append_new(
    ids bigint[], bases bigint[], counts int[], sizes int[], bodies bytea[], keys bytea[], dated_froms timestamptz[],
    dated_untils timestamptz[], queue_ids int[], windows int[], encryptions boolean[], follows_staged boolean,
    new_queue_ids int[], names text[])
RETURNS TABLE (id bigint, address text) LANGUAGE plpgsql ROWS 10 AS $$
#variable_conflict use_column
DECLARE
    -- Locks the queues against deletion. Waiting could deadlock with a transaction that waits for the caller's partitions.
    locked constant int[] := ARRAY (SELECT id FROM queen.queues WHERE id = ANY (new_queue_ids) ORDER BY id FOR KEY SHARE SKIP LOCKED);
BEGIN
    RETURN QUERY WITH wanted AS (
        SELECT array_agg(ids[nth]) AS new_ids, array_agg(queue_id) AS new_queues, array_agg(name) AS new_names,
            array_agg(bases[nth]) AS new_bases, array_agg(bases[nth] + counts[nth] - 1) AS last_offsets
        FROM (
            SELECT generate_subscripts(ids, 1), unnest(new_queue_ids), unnest(names),
                ARRAY (SELECT CASE WHEN NOT has_staged THEN id END FROM queen.expected_queues(queue_ids, windows, encryptions, follows_staged))
        ) AS n (nth, queue_id, name, queues)
        WHERE queue_id = ANY (locked) AND cardinality(queue_ids) = cardinality(queues)
          AND (queue_id = ANY (queues) OR NOT queen.has_staged(queue_id, name))),
    created AS (
        -- `width_bucket` is a binary search in the sorted ids.
        SELECT c.*, width_bucket(c.id, ids) AS nth, statement_timestamp() AS at
        FROM wanted, queen.insert_partitions(new_ids, new_queues, new_names, new_bases, last_offsets, NULL) c),
    segments AS (
        INSERT INTO queen.log_segments (partition_id, base_offset, created_at, message_count, payload_bytes, frames)
        SELECT id, bases[nth], at, counts[nth], sizes[nth], bodies[nth] FROM created),
    txns AS (
        INSERT INTO queen.log_txns (partition_id, base_offset, created_at, hashes, dated)
        SELECT id, bases[nth], at, keys[nth], at BETWEEN dated_froms[nth] AND dated_untils[nth] FROM created)
    SELECT id, address::text FROM created;
END $$;
GRANT EXECUTE ON FUNCTION queen.append_new TO PUBLIC;

-- Leases new messages to waiting pops, and returns each lease's partition, cursor address and delivery attempt. `stored` has the positions
-- in the other arrays of the segments that the caller has stored, and `shifts` how much later than `bases` it stored them, if it did.
-- It writes the same values as `claim_guarded.sql`.
CREATE OR REPLACE FUNCTION queen.hand_over(
    ids bigint[], bases bigint[], group_ids int[], hints text[], lease_ids uuid[], counts int[], seconds float8[], stored int[], shifts bigint[])
RETURNS TABLE (id bigint, address text, attempt int) LANGUAGE plpgsql ROWS 10 AS $$
#variable_conflict use_column
DECLARE
    listed_nth int;
    listed_nths int[];
    expiry timestamptz;
    expiries timestamptz[];
BEGIN
    FOR id, address, attempt, listed_nth, expiry IN
        UPDATE queen.log_consumers c
        SET worker_id = u.worker_id, batch_end = u.batch_end, lease_acquired_at = statement_timestamp(),
            lease_expires_at = clock_timestamp() + make_interval(secs => seconds[nth]), not_before = NULL,
            attempts = queen.next_attempt(c), attempt_start = c.committed + 1, attempt_end = u.batch_end
        FROM (
            SELECT nth, committed, committed + counts[nth] AS batch_end, lease_ids[nth] AS worker_id,
                coalesce(
                    (SELECT ctid FROM queen.log_consumers WHERE ctid BETWEEN u.hint AND u.hint
                        AND partition_id + 0 = u.partition_id AND group_id + 0 = u.group_id),
                    (SELECT ctid FROM queen.log_consumers WHERE partition_id = u.partition_id
                        AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1)) AS cursor_row
            FROM (
                SELECT nth, ids[nth], group_ids[nth], hints[nth]::tid, bases[nth] + coalesce(shift, 0) - 1
                FROM (SELECT unnest(stored), unnest(shifts)) AS s (nth, shift) OFFSET 0
            ) AS u (nth, partition_id, group_id, hint, committed)
            WHERE u.group_id = ANY (ARRAY (SELECT id FROM queen.consumer_groups
                WHERE id = ANY (group_ids) AND NOT conflation AND NOT fenced AND set_config('lock_timeout', '100ms', true) <> ''))
            OFFSET 0) u
        -- Lease only if the cursor is plain and has no row lock, and the group has completed all earlier messages.
        WHERE c.ctid = u.cursor_row AND (c.xmax = '0' OR c.xmax = c.xmin) AND queen.is_plain_cursor(c, u.worker_id)
          AND c.committed = u.committed
        RETURNING c.partition_id, c.ctid::text, c.attempts, CASE WHEN queen.is_listed_lease(c.worker_id) THEN nth END, c.lease_expires_at
    LOOP
        RETURN NEXT;
        CONTINUE WHEN listed_nth IS NULL;
        listed_nths := array_append(listed_nths, listed_nth);
        expiries := array_append(expiries, expiry);
    END LOOP;
    -- As a part of the statement above, this would be initialized for leases of one partition too, which need no list.
    IF listed_nths IS NOT NULL THEN
        INSERT INTO queen.leases (id, partition_ids, expires_at)
        SELECT lease_ids[nth], array_agg(ids[nth]), max(at) FROM (SELECT unnest(listed_nths), unnest(expiries)) AS l (nth, at) GROUP BY 1;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.hand_over TO PUBLIC;

-- Deletes the staged messages whose partitions are among `stored`, and returns true.
CREATE OR REPLACE FUNCTION queen.delete_stored(ids bigint[], writers text[], partition_ids bigint[], stored bigint[])
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT queen.delete_staged(array_agg(s.id), array_agg(s.writer))
            FROM (SELECT unnest(ids), unnest(writers), unnest(partition_ids)) AS s (id, writer, partition_id)
            WHERE s.partition_id = ANY (stored));
END $$;
GRANT EXECUTE ON FUNCTION queen.delete_stored TO PUBLIC;
