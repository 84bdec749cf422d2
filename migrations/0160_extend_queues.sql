-- The offset at which the queue's new partitions start. It is above every offset of the partitions that retention has deleted.
ALTER TABLE queen.queues ADD COLUMN initial_offset bigint NOT NULL DEFAULT 0;

-- The lease time that a user has set, which workers prefer to their default. It counts only while it equals lease_time, which SQS requests and
-- older brokers change without it.
ALTER TABLE queen.queues ADD COLUMN declared_lease_time integer;
