-- What a protocol adapter stores with a queue: its kind, attributes, tags and last purge. NULL for a native queue.
ALTER TABLE queen.queues ADD COLUMN profile jsonb;
