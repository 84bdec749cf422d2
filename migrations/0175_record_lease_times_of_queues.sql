-- The lease time that a user has set, which workers prefer to their default. It counts only while it equals lease_time, which SQS requests and
-- older brokers change without it.
ALTER TABLE queen.queues ADD COLUMN declared_lease_time integer;
