-- PostgreSQL parses a CHECK constraint again for every INSERT, which was 6 % of the smallest push. The broker writes whole hashes, and
-- checks the length when it imports or reads them.
ALTER TABLE queen.log_txns DROP CONSTRAINT IF EXISTS log_txns_hashes_check;
