ALTER TABLE queen.deliveries ADD COLUMN last_error bytea;
ALTER TABLE queen.deliveries SET (toast.vacuum_truncate = off);
