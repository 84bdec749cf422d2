-- src/store/unordered/functions/limits.sql explains the columns.
ALTER TABLE queen.log_consumers ADD COLUMN running bigint[], ADD COLUMN rate_at timestamptz;
