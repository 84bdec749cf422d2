-- The retry limit that a user has set. A retry_limit other than 3 counts as set without it.
ALTER TABLE queen.queues ADD COLUMN declared_retry_limit integer;
