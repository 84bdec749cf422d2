-- How many offsets later than expected a shared append has stored the row, if any (src/store/messages/shared.rs).
ALTER TABLE queen.log_txns ADD COLUMN shifted_by smallint;
