ALTER TABLE queen.staged_acks ADD COLUMN keeps_lease boolean NOT NULL DEFAULT false;
ALTER TABLE queen.staged_acks ADD COLUMN last_error bytea;
ALTER TABLE queen.staged_acks SET (toast.vacuum_truncate = off);
