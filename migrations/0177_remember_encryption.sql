ALTER TABLE queen.deleted_queues ADD COLUMN was_encrypted boolean NOT NULL DEFAULT false;
