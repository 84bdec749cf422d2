-- These options take no lock that blocks reads or writes, so the busy tables can share a migration.

-- The latest updates leave a few dead rows in every page, which the next read of that page removes. They are 3 to 10% of a large table,
-- so a threshold of 2% kept it vacuumed constantly. Small tables are still vacuumed after about 2,000 dead rows.
ALTER TABLE queen.log_consumers SET (autovacuum_vacuum_scale_factor = 0.2, autovacuum_analyze_scale_factor = 0.9);
-- Retention updates several partitions of a page in one transaction. Each that does not fit there needs two new index entries.
ALTER TABLE queen.log_partitions SET (autovacuum_vacuum_scale_factor = 0.2, autovacuum_analyze_scale_factor = 0.9, fillfactor = 85);

-- An analysis reads 30,000 pages, and every statement finds these rows by their only key. The factors stay below 1, because a table
-- that only grows would otherwise never be analyzed again.
ALTER TABLE queen.log_segments SET (autovacuum_analyze_threshold = 1000000, autovacuum_analyze_scale_factor = 0.5);
ALTER TABLE queen.log_txns SET (autovacuum_analyze_threshold = 1000000, autovacuum_analyze_scale_factor = 0.5);
ALTER TABLE queen.empty_partitions SET (autovacuum_analyze_scale_factor = 0.9);
ALTER TABLE queen.log_age_lists SET (autovacuum_analyze_scale_factor = 0.9);
