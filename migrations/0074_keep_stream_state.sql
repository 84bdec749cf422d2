-- Stream queries and their state (docs/protocol/streams.md).
--   state_id         identifies the query's state. A reset draws a new one, so the old state disappears without being deleted first.
--   consumer_group   the group of the latest cycle that acknowledged messages, for the console
CREATE TABLE queen.stream_queries (
    id             uuid PRIMARY KEY,
    tenant         uuid NOT NULL,
    state_id       bigint GENERATED ALWAYS AS IDENTITY,
    created_at     timestamptz NOT NULL DEFAULT now(),
    name           text COLLATE "C" NOT NULL,
    source_queue   text COLLATE "C" NOT NULL,
    sink_queue     text COLLATE "C",
    consumer_group text COLLATE "C" NOT NULL,
    config_hash    text NOT NULL,
    UNIQUE (tenant, name)
);

-- One row for each key that a query stores for a partition.
--   key          with NUL escaped, because text cannot hold it (src/store/streams/mod.rs)
--   value        the JSON text that was sent, or its encrypted form
--   bytes        what the row counts against the size limit
--   window_end   the value's field windowEnd, if that is a number
CREATE TABLE queen.stream_state (
    partition_id bigint NOT NULL,
    state_id     bigint NOT NULL,
    updated_at   timestamptz NOT NULL,
    window_end   float8,
    bytes        int NOT NULL,
    is_encrypted boolean NOT NULL,
    key          text COLLATE "C" NOT NULL,
    value        text NOT NULL,
    PRIMARY KEY (partition_id, state_id, key)
) WITH (fillfactor = 80, vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05, toast.vacuum_truncate = off);

-- A shard is the state of one query for one partition. This table has the totals of every shard that holds a key.
--   wire_id   the partition's id as clients see it, which is the order of the listing
CREATE TABLE queen.stream_shards (
    partition_id bigint NOT NULL,
    state_id     bigint NOT NULL,
    wire_id      uuid NOT NULL,
    keys         bigint NOT NULL,
    bytes        bigint NOT NULL,
    updated_at   timestamptz NOT NULL,
    PRIMARY KEY (partition_id, state_id)
) WITH (fillfactor = 80, vacuum_truncate = off, autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX stream_shards_listing ON queen.stream_shards (state_id, wire_id);

-- State that no query refers to any more. Brokers delete its rows in the background (src/store/streams/removal.rs).
CREATE TABLE queen.stream_removals (
    state_id   bigint PRIMARY KEY,
    dropped_at timestamptz NOT NULL DEFAULT now()
);

-- The number of queries that a tenant may register; NULL is no limit.
ALTER TABLE queen.kv_quota ADD COLUMN max_queries bigint CHECK (max_queries >= 0);

-- Deleting a queue deletes the queries that read it. A trigger also covers brokers of older versions, whose role may have no
-- privileges on the new tables.
CREATE FUNCTION queen.delete_stream_queries() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    WITH deleted AS (DELETE FROM queen.stream_queries WHERE tenant = OLD.tenant AND source_queue = OLD.name RETURNING state_id)
    INSERT INTO queen.stream_removals (state_id) SELECT state_id FROM deleted;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_stream_queries FROM PUBLIC;

CREATE TRIGGER delete_stream_queries AFTER DELETE ON queen.queues FOR EACH ROW EXECUTE FUNCTION queen.delete_stream_queries();
