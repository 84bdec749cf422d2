-- queen.excused_attempts in src/store/unordered/functions/cursors.sql explains the column.
ALTER TABLE queen.deliveries ADD COLUMN excused_attempts integer;
-- src/store/unordered/functions/waiting.sql explains the column.
ALTER TABLE queen.deliveries ADD COLUMN is_waiting boolean;
