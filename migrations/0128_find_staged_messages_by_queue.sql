-- Lets a read count or await one queue's messages from SQL without scanning the backlog of other queues. The table holds only the
-- messages that no broker has stored yet, so the build is short.
CREATE INDEX staged_messages_partitions ON queen.staged_messages (tenant, queue, partition);
