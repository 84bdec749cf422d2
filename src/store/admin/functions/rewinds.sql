-- Keeps a group that reads messages again, after a rewind or its deletion, from also receiving what stood in for them.

-- Whether a group would receive both this replay and its original. The original can itself be a replay for another group.
CREATE OR REPLACE FUNCTION queen.repeats_original(r queen.group_replays, reader_name text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN queen.hides(r.group_name, r.hidden_from, reader_name) IS NOT TRUE
        AND (SELECT queen.hides(o.group_name, o.hidden_from, reader_name) FROM queen.group_replays o
             WHERE o.partition_id = r.partition_id AND o.log_offset = r.first_offset) IS NOT TRUE;
END $$;
GRANT EXECUTE ON FUNCTION queen.repeats_original TO PUBLIC;

-- Hides up to `rows_max` replays in these queues from the name of a deleted group, if their originals are still stored. Returns their number.
CREATE OR REPLACE FUNCTION queen.supersede_by_deletion(queue_ids int[], reader_name text, rows_max bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    hidden bigint;
BEGIN
    UPDATE queen.group_replays r SET hidden_from = r.hidden_from || reader_name, noted_at = now(), check_at = now()
    FROM (
        SELECT partition_id, log_offset FROM queen.group_replays listed_replay
        WHERE CASE WHEN first_offset >= (SELECT CASE WHEN queue_id = ANY (queue_ids) THEN log_start END FROM queen.log_partitions
                                         WHERE id BETWEEN partition_id AND partition_id ORDER BY id DESC LIMIT 1)
              THEN queen.repeats_original(listed_replay, reader_name) END
        ORDER BY partition_id, log_offset LIMIT rows_max) k
    WHERE r.partition_id = ANY (ARRAY[k.partition_id]) AND r.log_offset = k.log_offset;
    GET DIAGNOSTICS hidden = ROW_COUNT;
    RETURN hidden;
END $$;
GRANT EXECUTE ON FUNCTION queen.supersede_by_deletion TO PUBLIC;

-- Removes what stood in for the messages that a group will receive again: it deletes the group's dead letters of these messages, and hides
-- their replays from the group. Call it in the transaction that has moved the cursors, and again while it returns `letters_max` or more.
-- Returns the number of deleted dead letters.
CREATE OR REPLACE FUNCTION queen.supersede_by_rewind(parts bigint[], reader int, letters_max bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    reader_name constant text COLLATE "C" := (SELECT name FROM queen.consumer_groups WHERE id = reader);
    staged constant bigint[] := ARRAY (SELECT partition_id FROM queen.staged_letters WHERE group_name = reader_name ORDER BY id);
    part bigint;
    reached bigint;
    lease_end bigint;
    deleted bigint;
    letters bigint := 0;
BEGIN
    FOR part IN
        SELECT u.id FROM unnest(parts) AS u (id)
        WHERE EXISTS (SELECT FROM queen.dead_letters WHERE partition_id = u.id AND (group_name = reader_name) IS TRUE OFFSET 0)
           OR EXISTS (SELECT FROM queen.group_replays WHERE partition_id = u.id
                        AND first_offset IS NOT NULL AND queen.hides(group_name, hidden_from, reader_name) IS NOT TRUE OFFSET 0)
        UNION SELECT id FROM unnest(staged) AS u (id) WHERE id = ANY (parts) ORDER BY 1
    LOOP
        -- The seek has not locked the cursors that it left alone. Without the lock, an ack could add a dead letter after this position.
        SELECT greatest(committed, handed_out, (SELECT log_start - 1 FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1)),
            coalesce(batch_end, -1)
        INTO reached, lease_end FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader
        ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
        CONTINUE WHEN NOT FOUND;

        -- A staged letter becomes a dead letter, and that becomes a replay. In this order, the statements miss none that changes meanwhile.
        IF part = ANY (staged) THEN
            DELETE FROM queen.staged_letters WHERE id = ANY (ARRAY (
                SELECT id FROM queen.staged_letters WHERE partition_id = part AND log_offset > reached AND group_name = reader_name ORDER BY id));
            GET DIAGNOSTICS deleted = ROW_COUNT;
            letters := letters + deleted;
        END IF;
        DELETE FROM queen.dead_letters WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.dead_letters WHERE partition_id = part AND log_offset > reached AND (group_name = reader_name) IS TRUE
            LIMIT letters_max));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        letters := letters + deleted;
        EXIT WHEN letters >= letters_max;

        UPDATE queen.group_replays r SET hidden_from = r.hidden_from || reader_name, noted_at = now(), check_at = now()
        WHERE r.partition_id = part AND r.log_offset > greatest(reached, lease_end) AND r.first_offset > reached
          AND queen.repeats_original(r, reader_name);
    END LOOP;
    RETURN letters;
END $$;
GRANT EXECUTE ON FUNCTION queen.supersede_by_rewind TO PUBLIC;
