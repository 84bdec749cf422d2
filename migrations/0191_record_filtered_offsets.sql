-- The offsets that a filter has left out of the cursor's latest lease. src/store/cursors/functions/filtered.sql has the format.
ALTER TABLE queen.log_consumers ADD COLUMN filtered bytea;
