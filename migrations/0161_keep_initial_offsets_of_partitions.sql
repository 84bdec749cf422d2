-- The offset at which the partition started, or NULL for 0. Statistics count its messages from there.
ALTER TABLE queen.log_partitions ADD COLUMN initial_offset bigint;
