-- queen.excused_attempts in src/store/unordered/functions/cursors.sql explains the column.
ALTER TABLE queen.log_consumers ADD COLUMN excused_attempts integer;
