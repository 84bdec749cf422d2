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
