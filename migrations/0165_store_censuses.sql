-- When each queue is counted next, and what its last count lets the next one skip. Unlogged, so that a crash or failover
-- cancels the marks. src/store/statistics/census.rs explains the columns.
CREATE UNLOGGED TABLE queen.censuses (
    queue_id     integer PRIMARY KEY,
    changes      bigint NOT NULL DEFAULT 0,
    edits        bigint NOT NULL DEFAULT 0,
    cost         bigint NOT NULL DEFAULT 0,
    is_deferred  boolean NOT NULL DEFAULT false,
    due_at       timestamptz,
    counted_at   timestamptz,
    basis        text,
    horizon      bigint,
    unfinished   bigint[],
    full_pass_at timestamptz,
    reuse_until  timestamptz,
    reuse_after  timestamptz,
    reused_jobs  bigint
) WITH (fillfactor = 70, vacuum_truncate = off, toast.vacuum_truncate = off);
ALTER TABLE queen.censuses ALTER COLUMN unfinished SET STATISTICS 0, ALTER COLUMN unfinished SET STORAGE EXTERNAL;
CREATE INDEX censuses_due ON queen.censuses (due_at) WHERE due_at IS NOT NULL;

-- The result of each group's last census. src/store/statistics/sql/count.sql computes the columns.
CREATE TABLE queen.group_stats (
    group_id           integer PRIMARY KEY,
    counted_at         timestamptz NOT NULL,
    cursors            bigint NOT NULL,
    lagging            bigint NOT NULL,
    ready              bigint NOT NULL,
    leased             bigint NOT NULL,
    waiting            bigint NOT NULL,
    limited            bigint NOT NULL,
    paused             bigint NOT NULL,
    stuck              bigint NOT NULL,
    retrying           bigint NOT NULL,
    full_partitions    bigint NOT NULL,
    lag                bigint NOT NULL,
    deliverable        bigint NOT NULL,
    running            bigint NOT NULL,
    paused_lag         bigint NOT NULL,
    leased_backlog     bigint NOT NULL,
    waiting_jobs       bigint NOT NULL,
    leases             bigint NOT NULL,
    holders            bigint NOT NULL,
    slow_batch         bigint NOT NULL,
    skipped            bigint NOT NULL,
    has_consumed       boolean NOT NULL,
    is_put_off         boolean NOT NULL,
    delivered_at       timestamptz,
    oldest_at          timestamptz,
    deliverable_at     timestamptz,
    waiting_at         timestamptz,
    waiting_job_at     timestamptz,
    released_at        timestamptz,
    oldest_job         jsonb,
    oldest_paused      jsonb,
    reusable           jsonb,
    oldest_partitions  bigint[],
    slowest_partitions bigint[]
) WITH (fillfactor = 50, vacuum_truncate = off, toast.vacuum_truncate = off);

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.

-- src/store/cursors/claims/functions/claim.sql
CREATE OR REPLACE FUNCTION queen.plan_redelivery(reader int, candidate record, messages_left bigint, conflating boolean, deliveries_max int,
    INOUT last bigint, OUT attempt int, OUT retries int, OUT expired_ends bigint[], OUT expiries int, OUT is_near_limit boolean,
    OUT is_suspect boolean, OUT is_exhausted boolean)
LANGUAGE plpgsql STABLE AS $$
DECLARE
    first constant bigint := candidate.first;
    expired_end bigint;
    counted_from bigint;
    lease_end bigint;
    failures record;
    is_marked boolean;
BEGIN
    retries := candidate.batch_retry_count;

    -- expired_ends holds the last offset of each expired lease, and keeps those that included the next message. With conflation only a
    -- lease's last message is delivered, so it keeps those that equal the latest one. Without a limit a lease can expire for ever, so the
    -- list is cut. An autoAck pop that left its lease behind has delivered nothing.
    expired_end := CASE WHEN candidate.worker_id IS NOT NULL AND NOT queen.is_auto_ack_lease(candidate.worker_id) THEN candidate.batch_end END;
    counted_from := greatest(first, CASE WHEN conflating THEN coalesce(expired_end, candidate.expired_ends[cardinality(candidate.expired_ends)]) END);
    FOREACH lease_end IN ARRAY CASE WHEN deliveries_max > 0 THEN candidate.expired_ends ELSE candidate.expired_ends[:15] END || expired_end LOOP
        IF lease_end >= counted_from THEN
            expired_ends := expired_ends || lease_end;
        END IF;
    END LOOP;
    expiries := coalesce(cardinality(expired_ends), 0);

    IF candidate.expired_ends IS NOT NULL OR retries > 0 AND queen.is_paced_lease(candidate.lease) THEN
        failures := queen.later_failures(first, coalesce(queen.error_offset(candidate.last_error), -1), coalesce(candidate.expired_ends, '{}'),
                                         candidate.lease, retries);
        retries := failures.retries;
        is_marked := failures.is_marked;
        expired_ends := expired_ends || failures.marks;
        last := least(last, failures.ends_before - 1);
    END IF;
    -- After a partial ack, the next message has been in the leases that expired, and in the last one if a nack ended it.
    attempt := greatest(expiries + 1, CASE
        WHEN candidate.attempt_start = first THEN candidate.attempts + 1 - queen.is_auto_ack_lease(candidate.worker_id)::int
        WHEN is_marked OR candidate.attempt_end >= first AND candidate.worker_id IS NULL THEN expiries + 2 END);

    is_near_limit := deliveries_max > 0 AND expiries >= greatest(deliveries_max - 2, 1);
    is_suspect := is_near_limit;
    IF (expiries > 0 OR candidate.attempt_end >= first OR is_marked) AND NOT conflating AND queen.is_paced_lease(candidate.lease) THEN
        is_suspect := is_near_limit OR expiries + retries >= 2 OR queen.is_last_retry(reader, retries);
        -- The batch shrinks after an expiry, by the same factor as in broker/autopilot/batch_size.rs.
        last := least(last, CASE WHEN expiries > 0 THEN first + (messages_left - 1) / 4 END);
    END IF;
    IF is_suspect THEN
        -- A consumer that uses autoAck cannot let a lease expire, so it has no suspects.
        is_suspect := NOT queen.is_auto_ack_lease(candidate.lease)
            AND (conflating OR queen.hidden_offsets(candidate.partition, reader, first, first) = '{}');
        last := CASE WHEN is_suspect THEN first ELSE last END;
    END IF;

    -- A message is dead-lettered only after a lease that held nothing else. A lease's list is purged at most an hour after the lease
    -- ends, and one more expiry is then required.
    IF deliveries_max BETWEEN 1 AND expiries AND expired_end = counted_from AND (conflating OR candidate.attempt_start = candidate.batch_end) THEN
        is_exhausted := NOT queen.is_listed_lease(candidate.worker_id) OR coalesce(
            (SELECT partition_ids = ARRAY[candidate.partition] FROM queen.leases WHERE id = candidate.worker_id), expiries > deliveries_max);
    END IF;
    -- The count belongs to the first message of the previous delivery, or to the one after the cursor. Retention may have deleted it.
    IF first > greatest(candidate.committed + 1, candidate.attempt_start) THEN
        retries := 0;
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION queen.plan_redelivery TO PUBLIC;

-- src/store/messages/functions/scan_marks.sql
CREATE OR REPLACE FUNCTION queen.delete_scan_mark() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.scan_marks WHERE group_id = OLD.id;
    DELETE FROM queen.group_stats WHERE group_id = OLD.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_scan_mark FROM PUBLIC;

-- src/store/statistics/functions/census.sql
CREATE OR REPLACE FUNCTION queen.unfinished_pairs(queue int)
RETURNS TABLE (id bigint, log_start bigint, last_offset bigint, last_write_at timestamptz, group_id int, stored queen.log_consumers,
    reader queen.consumer_groups)
LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_custom_plan SET enable_seqscan = on SET enable_hashjoin = on SET enable_nestloop = off
SET max_parallel_workers_per_gather = 0 SET work_mem = '64MB' AS $$
BEGIN
    RETURN QUERY
    SELECT p.id, p.log_start, p.last_offset, p.last_write_at, g.id, c, CASE WHEN c.committed IS NULL THEN g END
    FROM queen.log_partitions p
    JOIN queen.consumer_groups g ON g.queue_id + 0 = p.queue_id + 0 AND g.mode IS NOT NULL
    LEFT JOIN queen.log_consumers c ON c.partition_id = p.id AND c.group_id = g.id
    WHERE p.queue_id + 0 = queue AND (p.last_offset > greatest(c.committed, p.log_start - 1) OR c.paused_until > statement_timestamp());
END $$;
GRANT EXECUTE ON FUNCTION queen.unfinished_pairs TO PUBLIC;

-- END functions
