-- The number of messages that all groups had finished when retention was last asked to check this full queue again.
ALTER TABLE queen.queue_usage ADD COLUMN finished bigint;
