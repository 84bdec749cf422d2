-- Jobs that keep their place in an ordered partition although they fail, or crash their worker (held_jobs.rs).

-- Makes dead letters of a partition's held jobs below the offset `high`, which retention is about to delete. Like a `dlq` ack, it does so on
-- any queue. Returns false if retention must come back later, because such a job is locked, or has been running for less than ten minutes.
CREATE OR REPLACE FUNCTION queen.expire_held_jobs(part bigint, high bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    job record;
BEGIN
    FOR job IN
        SELECT c.ctid AS address, c.*, g.name FROM queen.log_consumers c, LATERAL (SELECT name FROM queen.consumer_groups WHERE id = c.group_id OFFSET 0) g
        WHERE c.partition_id = part AND queen.held_job(c) < high
    LOOP
        IF job.lease_expires_at > clock_timestamp() AND queen.lease_began(job.worker_id) > clock_timestamp() - interval '10 minutes' THEN
            RETURN false;
        END IF;
        PERFORM FROM queen.log_consumers WHERE ctid = job.address FOR NO KEY UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
        PERFORM queen.stage_letter(part, job.name, job.held_offset, greatest(job.batch_retry_count - 1, 0),
            concat('Expired by retention while its partition waited for it', ': ' || queen.error_text(job.last_error)));
        PERFORM queen.write_cursors(ARRAY[job.address], ARRAY[job.held_offset], '{0}', '{true}', '{0}');
    END LOOP;
    RETURN true;
END $$;
GRANT EXECUTE ON FUNCTION queen.expire_held_jobs TO PUBLIC;
