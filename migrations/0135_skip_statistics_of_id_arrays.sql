-- ANALYZE counts every element of the sampled arrays. With a million partitions that takes half a second, and autovacuum
-- repeats it every few seconds. No query searches by these columns, so the planner needs no statistics for them.
ALTER TABLE queen.leases ALTER COLUMN partition_ids SET STATISTICS 0;
ALTER TABLE queen.log_age_lists ALTER COLUMN partition_ids SET STATISTICS 0;
