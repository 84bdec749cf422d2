-- The offset at which the queue's new partitions start. It is above every offset of the partitions that retention has deleted.
ALTER TABLE queen.queues ADD COLUMN initial_offset bigint NOT NULL DEFAULT 0;
