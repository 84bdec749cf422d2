-- Reads and maintains the cursors of unordered queues.

-- Returns the offset up to which a group has finished all messages of an unordered partition.
CREATE OR REPLACE FUNCTION queen.finished_to(partition bigint, reader int, committed bigint, handed_out bigint) RETURNS bigint
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN coalesce((SELECT log_offset - 1 FROM queen.deliveries WHERE partition_id = partition AND group_id = reader
                     AND log_offset > committed ORDER BY log_offset LIMIT 1), handed_out);
END $$;
GRANT EXECUTE ON FUNCTION queen.finished_to TO PUBLIC;

-- Returns how many of a delivery's `uncharged` attempts do not make it stuck. During a delay that is all of them, because the
-- application has asked for the next one. The next lease stores that number.
CREATE OR REPLACE FUNCTION queen.excused_attempts(stored int, uncharged int, lease_id uuid, started_at timestamptz, due_at timestamptz)
RETURNS int LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN lease_id IS NULL AND due_at > started_at THEN uncharged ELSE stored END
$$;
GRANT EXECUTE ON FUNCTION queen.excused_attempts TO PUBLIC;

-- Counts a group's unfinished and leased messages in an unordered partition.
CREATE OR REPLACE FUNCTION queen.count_deliveries(partition bigint, reader int, committed bigint, handed_out bigint, next_due timestamptz,
    OUT unfinished bigint, OUT leased bigint, OUT leases bigint, OUT retry_at timestamptz, OUT uncharged int)
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    -- Behind a message that is held for long, the index by offset can have millions of dead entries. The index by time has only
    -- those of one lease duration.
    SELECT count(*), count(*) FILTER (WHERE lease_id IS NOT NULL AND due_at > statement_timestamp()),
           count(DISTINCT lease_id) FILTER (WHERE due_at > statement_timestamp()),
           min(due_at) FILTER (WHERE lease_id IS NULL AND due_at > statement_timestamp()),
           max(receives - failures - coalesce(queen.excused_attempts(excused_attempts, receives - failures, lease_id, started_at, due_at), 0))
    INTO unfinished, leased, leases, retry_at, uncharged
    FROM (SELECT * FROM queen.deliveries WHERE handed_out - committed <= 200000
              AND partition_id = partition AND group_id = reader AND log_offset > committed
          UNION ALL
          SELECT * FROM queen.deliveries WHERE handed_out - committed > 200000
              AND queen.index_key(group_id) = reader AND queen.index_key(partition_id) = partition
              AND queen.index_key(due_at) >= next_due AND log_offset + 0 > committed) d;
END $$;
GRANT EXECUTE ON FUNCTION queen.count_deliveries TO PUBLIC;

-- Moves a cursor's next_due and its marks (due.sql) back, after a delivery became due earlier.
CREATE OR REPLACE FUNCTION queen.note_due(partition bigint, reader int, due timestamptz) RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    address tid;
BEGIN
    -- The lock is needed even if next_due is early enough, because a concurrent pop may be about to raise it.
    SELECT ctid INTO address FROM queen.log_consumers WHERE partition_id = partition AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE;
    UPDATE queen.log_consumers SET next_due = least(next_due, due),
        due_marks = CASE WHEN next_due = least(due_marks[1], due_marks[2], due_marks[3], due_marks[4])
                         THEN ARRAY[least(due_marks[1], due), least(due_marks[2], due), least(due_marks[3], due), due_marks[4]] END
    WHERE ctid = address AND (next_due > due OR next_due IS NOT NULL AND due < ANY (due_marks[1:3]));
    RETURN due;
END $$;
GRANT EXECUTE ON FUNCTION queen.note_due TO PUBLIC;

-- Trigger: calls note_due for a nack from SQL when a broker reads it. The application's own transaction must not lock the cursor.
CREATE OR REPLACE FUNCTION queen.note_staged_due() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM queen.note_due(OLD.partition_id, OLD.group_id, OLD.not_before);
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.note_staged_due FROM PUBLIC;
CREATE TRIGGER note_due AFTER DELETE ON queen.staged_acks FOR EACH ROW
WHEN (old.not_before IS NOT NULL AND queen.is_unordered_lease(old.worker_id::text))
EXECUTE FUNCTION queen.note_staged_due();

-- Trigger: when a broker reads a nack from SQL, releases the rest of its lease in that partition, and does not count their delivery. As part
-- of that read, the release cannot be lost with the broker's connection. Locked rows are left to expire.
CREATE OR REPLACE FUNCTION queen.release_after_staged_nack() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    due timestamptz;
BEGIN
    WITH released AS (
        UPDATE queen.deliveries SET lease_id = NULL, is_final = false, receives = receives - 1,
            started_at = least(started_at, statement_timestamp()), due_at = least(started_at, statement_timestamp())
        WHERE ctid = ANY (ARRAY (SELECT ctid FROM queen.deliveries WHERE lease_id = OLD.worker_id AND partition_id + 0 = OLD.partition_id
                                     AND (SELECT NOT fenced FROM queen.consumer_groups WHERE id = OLD.group_id) FOR UPDATE SKIP LOCKED))
        RETURNING due_at)
    SELECT min(due_at) INTO due FROM released;
    IF due IS NOT NULL THEN
        PERFORM queen.note_due(OLD.partition_id, OLD.group_id, due);
    END IF;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.release_after_staged_nack FROM PUBLIC;
CREATE TRIGGER release_lease AFTER DELETE ON queen.staged_acks FOR EACH ROW
WHEN (old.comes_again AND NOT old.is_over AND NOT old.keeps_lease AND queen.is_unordered_lease(old.worker_id::text))
EXECUTE FUNCTION queen.release_after_staged_nack();

-- Moves a cursor past its finished messages after the change back to `ordered: true`. That change requires that no deliveries are left. If
-- an imported file has some nevertheless, ordered delivery starts at the first of them.
CREATE OR REPLACE FUNCTION queen.restore_order(partition bigint, reader int) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    c record;
    floor bigint;
BEGIN
    SELECT ctid, * INTO c FROM queen.log_consumers WHERE partition_id = partition AND group_id = reader AND handed_out IS NOT NULL
        AND (SELECT q.ordered AND NOT g.fenced FROM queen.consumer_groups g JOIN queen.queues q ON q.id = ANY (ARRAY[g.queue_id]) WHERE g.id = reader)
    FOR NO KEY UPDATE SKIP LOCKED;
    IF NOT FOUND OR (queen.count_deliveries(partition, reader, c.committed, c.handed_out, c.next_due)).leased > 0 THEN
        RETURN false;
    END IF;
    floor := queen.finished_to(partition, reader, c.committed, c.handed_out);
    DELETE FROM queen.deliveries WHERE partition_id = partition AND group_id = reader AND log_offset > floor;
    UPDATE queen.log_consumers SET committed = floor, total_consumed = total_consumed + (floor - committed),
        handed_out = NULL, handed_at = NULL, next_due = NULL WHERE ctid = c.ctid;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.restore_order TO PUBLIC;

-- Moves a cursor past its finished messages, which an ack does not do, and returns its new position. Returns NULL if the cursor is locked or
-- has nothing handed out.
CREATE OR REPLACE FUNCTION queen.advance_finished(partition bigint, reader int) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    visit record;
    delivered bigint;
    finished bigint;
BEGIN
    IF NOT EXISTS (SELECT FROM queen.consumer_groups WHERE id = reader AND NOT fenced) THEN
        RETURN NULL;
    END IF;
    visit := queen.visit_partition(partition, reader, false);
    IF visit.handed_out IS NULL OR visit.queue_id IS NULL THEN
        RETURN NULL;
    ELSIF visit.committed + 1 < visit.log_start THEN
        visit.address := queen.skip_expired(partition, reader, visit, visit.log_start - 1, NULL);
    END IF;
    delivered := greatest(visit.handed_out, visit.log_start - 1);
    finished := queen.finished_to(partition, reader, visit.committed, delivered);
    PERFORM queen.save_visit(visit.address, finished, delivered, CASE WHEN finished < delivered THEN next_due END,
        CASE WHEN finished < delivered THEN handed_at END, CASE WHEN finished < delivered THEN running END, rate_at)
    FROM queen.log_consumers WHERE ctid = visit.address;
    RETURN finished;
END $$;
GRANT EXECUTE ON FUNCTION queen.advance_finished TO PUBLIC;
