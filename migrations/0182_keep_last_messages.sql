-- The queue option keepLastMessage.
ALTER TABLE queen.queues ADD COLUMN keep_last_message boolean NOT NULL DEFAULT false;

-- Set while the partitions that the option had kept are being listed again. Those with names before this one are done.
ALTER TABLE queen.retention_rechecks ADD COLUMN release_from text COLLATE "C";

-- The highest id of the age lists that the current pass checks. Later lists already follow the new options.
ALTER TABLE queen.retention_rechecks ADD COLUMN until_id bigint;
