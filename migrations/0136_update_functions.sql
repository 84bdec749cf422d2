-- With PostgreSQL's default cost limit, all autovacuum workers together clean about 40 MB a second. Retention can delete much more.
ALTER TABLE queen.log_segments SET (autovacuum_vacuum_cost_limit = 2000, toast.autovacuum_vacuum_cost_limit = 2000);
ALTER TABLE queen.log_txns SET (autovacuum_vacuum_cost_limit = 2000, toast.autovacuum_vacuum_cost_limit = 2000);

-- Unlogged, so that a crash or failover cancels the marks. src/store/messages/scan_marks.rs explains the columns.
CREATE UNLOGGED TABLE queen.scan_marks (
    group_id     int PRIMARY KEY,
    horizon      bigint NOT NULL,
    partitions   bigint NOT NULL,
    full_scan_at timestamptz NOT NULL,
    basis        text NOT NULL,
    pending      bigint[] NOT NULL
) WITH (vacuum_truncate = off, toast.vacuum_truncate = off);
ALTER TABLE queen.scan_marks ALTER COLUMN pending SET STATISTICS 0;

CREATE UNLOGGED TABLE queen.older_seeks (
    one    boolean PRIMARY KEY DEFAULT true CHECK (one),
    writer xid8 NOT NULL
) WITH (vacuum_truncate = off);

-- src/store/clock/readings.rs explains the columns. The last step back is trusted if trusted_to equals back_to.
ALTER TABLE queen.clock ADD COLUMN ahead_seconds bigint NOT NULL DEFAULT 0, ADD COLUMN stepped_at timestamptz, ADD COLUMN trusted_to timestamptz;

-- src/store/unordered/functions/due.sql and src/store/pop/functions/allowances.sql explain the columns.
ALTER TABLE queen.log_consumers ADD COLUMN due_marks timestamptz[], ADD COLUMN due_locked tid[], ADD COLUMN due_limits int[];
ALTER TABLE queen.group_allowances ADD COLUMN held bigint, ADD COLUMN recent_held bigint NOT NULL DEFAULT 0,
    ADD COLUMN recent_partition_ids bigint[] NOT NULL DEFAULT '{}', ADD COLUMN recent_lease_ids uuid[] NOT NULL DEFAULT '{}',
    ADD COLUMN recount_at int NOT NULL DEFAULT 0;

ALTER TABLE queen.staged_acks ADD COLUMN keeps_lease boolean NOT NULL DEFAULT false;
-- Only queen.ack calls these two, which get another parameter.
DROP FUNCTION queen.ack_message(text, text, text, text, text, bigint);
DROP FUNCTION queen.ack_delivery(uuid, uuid, bytea, text, text, bigint, bigint);

ALTER TABLE queen.queues ADD COLUMN removed_options text[], ADD COLUMN options_removed_at timestamptz;
ALTER TABLE queen.deleted_queues ADD COLUMN had_profile boolean NOT NULL DEFAULT false;

-- The first three columns describe the removal of one message: its partition, the offset from which messages were pushed after the request,
-- and the id hashes whose history it has deleted. Brokers drop the buffered history of erased messages up to history_from.
ALTER TABLE queen.erasures ADD COLUMN partition_id bigint, ADD COLUMN log_end bigint, ADD COLUMN hashes bytea[], ADD COLUMN history_from timestamptz;
CREATE INDEX erasures_by_history ON queen.erasures (history_from) WHERE history_from IS NOT NULL;

ALTER TABLE queen.removals ADD COLUMN queue_name text;
CREATE TABLE queen.former_partitions (
    wire_id   uuid PRIMARY KEY,
    tenant    uuid NOT NULL,
    queue     text COLLATE "C" NOT NULL,
    partition text COLLATE "C" NOT NULL
);
CREATE INDEX former_partitions_by_name ON queen.former_partitions (tenant, queue, partition);

-- The highest offset of a lease that a nack has ended early. A smaller redelivery overwrites attempt_end.
ALTER TABLE queen.log_consumers ADD COLUMN released_end bigint;
-- src/store/ack/last_errors.rs describes these columns.
ALTER TABLE queen.log_consumers ADD COLUMN last_error bytea;
ALTER TABLE queen.deliveries ADD COLUMN last_error bytea;
ALTER TABLE queen.staged_acks ADD COLUMN last_error bytea;
ALTER TABLE queen.deliveries SET (toast.vacuum_truncate = off);
ALTER TABLE queen.staged_acks SET (toast.vacuum_truncate = off);

-- src/store/problems explains the columns.
CREATE TABLE queen.problems (
    id          uuid PRIMARY KEY,
    source      text COLLATE "C" NOT NULL,
    kind        text COLLATE "C" NOT NULL,
    is_critical boolean NOT NULL,
    tenant      uuid,
    queue       text COLLATE "C",
    group_name  text COLLATE "C",
    since       timestamptz NOT NULL,
    expires_at  timestamptz,
    title       text NOT NULL,
    found       text NOT NULL,
    remedy      text NOT NULL,
    command     text NOT NULL,
    amount      bigint NOT NULL,
    unit        text NOT NULL
) WITH (vacuum_truncate = off, fillfactor = 70);
CREATE INDEX problems_by_queue ON queen.problems (tenant, queue);

-- It has no key, so that receives and retention only insert, and never wait for each other here.
CREATE TABLE queen.unread_expiries (
    queue_id   int NOT NULL,
    messages   bigint NOT NULL,
    seconds    bigint NOT NULL,
    first_at   timestamptz NOT NULL DEFAULT now(),
    last_at    timestamptz NOT NULL DEFAULT now(),
    is_counted boolean NOT NULL DEFAULT false
) WITH (vacuum_truncate = off);
ALTER TABLE queen.unread_expiries REPLICA IDENTITY FULL;

CREATE INDEX queues_paused ON queen.queues (paused_at) WHERE paused_at IS NOT NULL;
ALTER TABLE queen.stats ADD COLUMN check_at timestamptz;

-- BEGIN functions. `make migration` rewrites this section from src/store. Put other statements before or after it.
-- END functions

CREATE TRIGGER delete_scan_mark AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
    EXECUTE FUNCTION queen.delete_scan_mark();
CREATE TRIGGER note_older_seek AFTER UPDATE OF sought_after ON queen.log_consumers FOR EACH STATEMENT
    WHEN (current_setting('queen.seek_updates_group', true) IS DISTINCT FROM 'on')
    EXECUTE FUNCTION queen.note_older_seek();

-- Every role that can acknowledge a message can also do so with keep_lease.
DO $$
DECLARE
    grantee text;
BEGIN
    FOR grantee IN
        SELECT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = 'queen.ack(text, text, text, text, text)'::regprocedure
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION queen.ack(text, text, text, boolean, bigint, text, text) TO %s', grantee);
    END LOOP;
END $$;
CREATE CONSTRAINT TRIGGER renew_lease AFTER INSERT ON queen.staged_acks DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (queen.is_paced_lease(NEW.worker_id))
    EXECUTE FUNCTION queen.renew_acked_lease();
