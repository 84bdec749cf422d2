-- Makes the cost of using a key, a timer or stream state independent of its old row versions
-- (docs/adr/schema-and-hot-statements.md).
--
-- Older brokers need the primary keys of queen.kv and queen.timers. src/store/database/migrate/key_indexes.rs replaces them when those
-- brokers are gone, so later migrations must work with either kind of index.

-- The values must grow across sessions, so the sequence must not be cached. Older brokers use it through the column defaults.
CREATE SEQUENCE queen.row_ids;
GRANT USAGE ON SEQUENCE queen.row_ids TO PUBLIC;

-- A name that is deleted and created again gets a higher row_id. The constant default spares a rewrite of the table.
ALTER TABLE queen.timers ADD COLUMN row_id bigint NOT NULL DEFAULT 0;
ALTER TABLE queen.timers ALTER COLUMN row_id SET DEFAULT nextval('queen.row_ids');
ALTER TABLE queen.kv ADD COLUMN row_id bigint NOT NULL DEFAULT 0;
ALTER TABLE queen.kv ALTER COLUMN row_id SET DEFAULT nextval('queen.row_ids');

-- An entry says that all rows of a name up to this row_id are deleted, so lookups can skip them. An entry never becomes false, and
-- losing one only makes lookups slower (src/store/names.rs).
CREATE UNLOGGED TABLE queen.deleted_names (
    row_id bigint NOT NULL,
    tenant uuid NOT NULL,
    kind   text COLLATE "C" NOT NULL,
    scope  text COLLATE "C" NOT NULL,
    key    text COLLATE "C" NOT NULL,
    PRIMARY KEY (tenant, kind, scope, key, row_id)
) WITH (vacuum_truncate = off);

-- No release has stream state, so these two tables are empty when a release is upgraded.
--   generation   all keys of a shard have the shard's generation. Moving them to a new one leaves their old versions behind.
--   changes      keys stored or deleted in this generation
ALTER TABLE queen.stream_state ADD COLUMN generation bigint NOT NULL DEFAULT 0,
    DROP CONSTRAINT stream_state_pkey, ADD PRIMARY KEY (partition_id, state_id, generation, key);
ALTER TABLE queen.stream_shards ADD COLUMN generation bigint NOT NULL DEFAULT 0, ADD COLUMN changes bigint NOT NULL DEFAULT 0,
    ADD COLUMN row_id bigint NOT NULL DEFAULT nextval('queen.row_ids'), REPLICA IDENTITY FULL, DROP CONSTRAINT stream_shards_pkey;
CREATE INDEX stream_shards_by_key ON queen.stream_shards (partition_id, state_id, row_id) WITH (deduplicate_items = off);

-- The trigger that replaces the primary keys for statements that have not locked their names, such as those of an import or an
-- operator. Brokers hold the same advisory lock in shared mode while they write a tenant's keys or timers.
CREATE FUNCTION queen.reject_duplicate_names() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('names of ' || n.tenant, 0)) FROM (SELECT DISTINCT tenant FROM inserted ORDER BY 1) n;
    IF TG_TABLE_NAME = 'kv' THEN
        PERFORM FROM inserted n WHERE (SELECT count(*) FROM queen.kv k WHERE k.tenant = n.tenant AND k.ns = n.ns AND k.key = n.key) > 1;
    ELSE
        PERFORM FROM inserted n
        WHERE (SELECT count(*) FROM queen.timers t WHERE t.tenant = n.tenant AND t.queue = n.queue AND t.key = n.key) > 1;
    END IF;
    IF FOUND THEN
        RAISE EXCEPTION 'duplicate key in queen.%', TG_TABLE_NAME USING ERRCODE = 'unique_violation';
    END IF;
    RETURN NULL;
END $$;
