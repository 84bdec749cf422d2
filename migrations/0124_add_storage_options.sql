-- The queue options maxStoredBytes, deadLetterRetentionSeconds and groupExpirySeconds. 0 turns an option off.
ALTER TABLE queen.queues
    ADD COLUMN max_stored_bytes              bigint NOT NULL DEFAULT 0,
    ADD COLUMN dead_letter_retention_seconds int NOT NULL DEFAULT 0,
    ADD COLUMN group_expiry_seconds          int NOT NULL DEFAULT 0;

-- Background tasks poll for the queues that use an option.
CREATE INDEX queues_size_limited ON queen.queues (max_stored_bytes) WHERE max_stored_bytes > 0;
CREATE INDEX queues_expiring_letters ON queen.queues (dead_letter_retention_seconds) WHERE dead_letter_retention_seconds > 0;
CREATE INDEX queues_expiring_groups ON queen.queues (group_expiry_seconds) WHERE group_expiry_seconds > 0;
