-- Dead letters that are replayed for one consumer group only (src/store/messages/group_replays.rs).

-- One row for each such message, for as long as it is in the log. The message itself names its group in a header. This table lets the
-- broker move other groups past such messages without reading them.
--   noted_at   when the message was stored, or when a pop last stopped in front of it
--   check_at   when a broker next looks for groups that have reached the message
CREATE TABLE queen.group_replays (
    partition_id bigint NOT NULL,
    log_offset   bigint NOT NULL,
    noted_at     timestamptz NOT NULL DEFAULT now(),
    check_at     timestamptz NOT NULL DEFAULT now(),
    group_name   text COLLATE "C" NOT NULL,
    PRIMARY KEY (partition_id, log_offset)
);
CREATE INDEX group_replays_due ON queen.group_replays (check_at);

-- An older broker would replay the dead letters of such a job to all groups, so it must not take a step of the job. It sets only
-- `holder` when it tries, and the constraint rejects that.
ALTER TABLE queen.letter_jobs
    ADD COLUMN only_failed_group boolean NOT NULL DEFAULT false,
    ADD COLUMN upgraded_holder uuid,
    ADD CONSTRAINT only_failed_group_needs_upgraded_broker
        CHECK (NOT only_failed_group OR holder IS NULL OR holder IS NOT DISTINCT FROM upgraded_holder);

-- Older brokers do not set this column.
ALTER TABLE queen.brokers ADD COLUMN knows_group_replays boolean NOT NULL DEFAULT false;
