-- Hashes of the group names and pop targets that a broker has recently served. It is NULL for release 0.7.0.
ALTER TABLE queen.consumer_reports ADD COLUMN pop_keys bigint[];
