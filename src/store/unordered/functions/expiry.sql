-- Messages of unordered queues that expire before a group has finished them.

-- Finishes the messages up to the offset `expired` without counting them as consumed, and returns the cursor's new address. `visit` is the
-- result of visit_partition, and the caller must save it. A pop passes no `retention`, and leaves live leases alone.
--
-- Retention reports the unread messages that it deletes. Those that a receive skips earlier look finished to it, so they are reported here.
CREATE OR REPLACE FUNCTION queen.skip_expired(partition bigint, reader int, visit record, expired bigint, retention int)
RETURNS tid LANGUAGE plpgsql AS $$
DECLARE
    delivered constant bigint := greatest(visit.handed_out, visit.committed);
    address tid := visit.address;
    skipped bigint;
    unreported bigint;
BEGIN
    WITH gone AS (
        DELETE FROM queen.deliveries WHERE ctid = ANY (ARRAY (
            SELECT ctid FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > visit.committed
                AND log_offset <= expired AND (retention IS NOT NULL OR lease_id IS NULL OR coalesce(due_at, visit.at) <= visit.at)
            LIMIT 10000 FOR UPDATE SKIP LOCKED))
        RETURNING log_offset)
    SELECT count(*) + greatest(expired - delivered, 0),
           count(*) FILTER (WHERE log_offset >= visit.log_start) + greatest(expired - greatest(delivered, visit.log_start - 1), 0)
    INTO skipped, unreported FROM gone;
    IF unreported > 0 THEN
        INSERT INTO queen.unread_expiries (queue_id, messages, seconds) VALUES (visit.queue_id, unreported, retention);
    END IF;
    IF skipped > 0 THEN
        -- save_visit adds the distance by which the cursor moves, after which the count must not be negative.
        UPDATE queen.log_consumers SET handed_out = CASE WHEN handed_out IS NOT NULL THEN greatest(handed_out, expired) END,
            total_consumed = greatest(coalesce(total_consumed, committed + 1) - skipped,
                                      committed - queen.finished_to(partition, reader, committed, greatest(delivered, expired)))
        WHERE ctid = address RETURNING ctid INTO address;
    END IF;
    RETURN address;
END $$;
GRANT EXECUTE ON FUNCTION queen.skip_expired TO PUBLIC;
