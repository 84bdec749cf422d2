-- Imports of export files (docs/export.md). An import writes its rows under the tenant id `id`, and its last transaction gives them
-- to `tenant`.
--   source      the id in the file's header, and the name that the queue gets
--   lines       how many lines of the file are stored; `checksum` and `counts` cover those lines
--   bytes       the stored size of the messages so far
--   queue_ids   the queues that the import has created; NULL until it is complete
CREATE TABLE queen.imports (
    id         uuid PRIMARY KEY,
    tenant     uuid NOT NULL,
    source     text COLLATE "C" NOT NULL,
    header     text NOT NULL,
    queue      text,
    lines      bigint NOT NULL,
    checksum   bigint NOT NULL,
    counts     text NOT NULL DEFAULT '{}',
    bytes      bigint NOT NULL DEFAULT 0,
    queue_ids  int[],
    changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    UNIQUE (tenant, source)
);

-- The parts of a chunk of lines that exceeds the limit of a request body.
--   owner    the import or move
--   upload   the checksum of the whole chunk
CREATE TABLE queen.import_parts (
    owner     uuid NOT NULL,
    upload    bigint NOT NULL,
    number    int NOT NULL,
    stored_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    bytes     bytea NOT NULL,
    PRIMARY KEY (owner, upload, number)
);

-- Imported rows for queen.staged_messages and queen.staged_timers. Brokers would process them there before the import is complete.
--   key   the timer; NULL for a message
CREATE TABLE queen.import_staged (
    owner          uuid NOT NULL,
    id             bigint GENERATED ALWAYS AS IDENTITY,
    queue          queen.queue_name NOT NULL,
    key            text,
    deliver_at     timestamptz,
    message_id     uuid,
    partition      queen.partition_name,
    transaction_id queen.transaction_id,
    headers        text,
    payload        text,
    PRIMARY KEY (owner, id)
);
