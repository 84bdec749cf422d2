-- In a database that publishes all its tables, PostgreSQL rejects deletions from a table without a replica identity. These two
-- tables have no key. Their rows are narrow, so the whole row serves as the identity, and no index has to be built.
ALTER TABLE queen.message_events REPLICA IDENTITY FULL;
ALTER TABLE queen.retention_history REPLICA IDENTITY FULL;
