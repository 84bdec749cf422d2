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
ALTER TABLE queen.stats ADD COLUMN check_at timestamptz;

-- One broker at a time recomputes the statistics of a queue.
ALTER TABLE queen.stats ADD COLUMN summed_by uuid, ADD COLUMN summing_at timestamptz;
