-- The job that keeps its place although it fails. queen.held_job says when the value applies.
ALTER TABLE queen.log_consumers ADD COLUMN held_offset bigint;
