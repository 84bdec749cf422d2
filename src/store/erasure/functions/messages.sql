-- The removal of one message.

-- Hides a removed message from all groups, and deletes its retry state and dead letters. The caller must have locked the partition, the
-- cursors before the message, and the message's deliveries. Returns the groups that may have been waiting for a retry of the message.
CREATE OR REPLACE FUNCTION queen.hide_message(part bigint, target bigint, OUT released int[], OUT dead_letters bigint) LANGUAGE plpgsql AS $$
DECLARE
    stored_from constant bigint := (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1);
BEGIN
    -- The retry state belongs to the first message that the group can receive, or with conflation to the last that it has received.
    WITH reset AS (
        UPDATE queen.log_consumers c SET batch_retry_count = 0, not_before = NULL,
            paused_until = CASE WHEN NOT queen.has_crash_pause(c) THEN paused_until END
        WHERE partition_id = part AND committed < target AND (batch_retry_count > 0 OR not_before IS NOT NULL OR queen.has_crash_pause(c))
          AND queen.hidden_offsets(part, group_id, target, target) = '{}'
          AND CASE WHEN (SELECT conflation FROM queen.consumer_groups WHERE id = group_id) THEN attempt_end = target
                   ELSE target = greatest(committed + 1, stored_from)
                       + cardinality(queen.hidden_offsets(part, group_id, greatest(committed + 1, stored_from), target - 1)) END
        RETURNING group_id),
    -- A live lease stays, so that its consumer can still acknowledge the whole batch.
    finished AS (
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT d.ctid FROM queen.log_consumers c, LATERAL (
                SELECT ctid FROM queen.deliveries WHERE partition_id = part AND group_id = c.group_id AND log_offset = target
                  AND (lease_id IS NULL OR due_at <= clock_timestamp()) OFFSET 0) d
            WHERE c.partition_id = part))
        RETURNING group_id)
    SELECT ARRAY (SELECT * FROM reset UNION SELECT * FROM finished) INTO released;

    UPDATE queen.log_consumers SET last_error = NULL WHERE partition_id = part AND queen.error_offset(last_error) = target;
    UPDATE queen.deliveries SET last_error = NULL WHERE ctid = ANY (ARRAY (
        SELECT (SELECT ctid FROM queen.deliveries WHERE partition_id = part AND group_id = c.group_id AND log_offset = target
                  AND last_error IS NOT NULL LIMIT 1)
        FROM queen.log_consumers c WHERE c.partition_id = part));

    INSERT INTO queen.group_replays (partition_id, log_offset, group_name, leased_to, lease_ids)
    SELECT part, target, '', array_agg(group_id), array_agg(worker_id) FROM queen.log_consumers
    WHERE partition_id = part AND target BETWEEN committed + 1 AND batch_end AND lease_expires_at > now()
      AND queen.hidden_offsets(part, group_id, target, target) = '{}'
    ON CONFLICT (partition_id, log_offset) DO UPDATE
    SET group_name = '', leased_to = excluded.leased_to, lease_ids = excluded.lease_ids, noted_at = now(), check_at = now();

    DELETE FROM queen.staged_letters WHERE id = ANY (ARRAY (
        SELECT id FROM queen.staged_letters WHERE partition_id = part AND log_offset = target ORDER BY id));
    DELETE FROM queen.dead_letters WHERE partition_id = part AND log_offset = target;
    GET DIAGNOSTICS dead_letters = ROW_COUNT;
END $$;
GRANT EXECUTE ON FUNCTION queen.hide_message TO PUBLIC;

-- Trigger: deletes a new dead letter whose message has been removed. An ack may have read the payload before the removal. It holds a lock
-- that the removal also takes, so either the removal sees the dead letter, or this trigger sees the removal. Acks check the number of
-- inserted rows, so the trigger cannot suppress the insert.
CREATE OR REPLACE FUNCTION queen.drop_removed_letter() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF EXISTS (SELECT FROM queen.group_replays WHERE partition_id = NEW.partition_id AND log_offset = NEW.log_offset AND group_name = '') THEN
        DELETE FROM queen.dead_letters WHERE id = NEW.id;
    END IF;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.drop_removed_letter FROM PUBLIC;
CREATE TRIGGER drop_removed AFTER INSERT ON queen.dead_letters FOR EACH ROW EXECUTE FUNCTION queen.drop_removed_letter();

-- The id of an unfinished removal, and those of the earlier requests that it repeats.
CREATE OR REPLACE FUNCTION queen.removal_attempts(removal uuid) RETURNS SETOF uuid LANGUAGE sql STABLE AS $$
    SELECT o.id FROM queen.erasures e, LATERAL (SELECT * FROM queen.erasures WHERE phase = 'message' AND erased_at <= e.erased_at OFFSET 0) o
    WHERE e.id = removal AND (o.tenant, o.queue, o.partition, o.txn) = (e.tenant, e.queue, e.partition, e.txn)
$$;
GRANT EXECUTE ON FUNCTION queen.removal_attempts TO PUBLIC;
