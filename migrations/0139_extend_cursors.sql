-- src/store/unordered/functions/due.sql and src/store/pop/functions/allowances.sql explain the columns.
ALTER TABLE queen.log_consumers ADD COLUMN due_marks timestamptz[], ADD COLUMN due_locked tid[], ADD COLUMN due_limits int[];

-- The highest offset of a lease that a nack has ended early. A smaller redelivery overwrites attempt_end.
ALTER TABLE queen.log_consumers ADD COLUMN released_end bigint;
-- src/store/ack/last_errors.rs describes this column.
ALTER TABLE queen.log_consumers ADD COLUMN last_error bytea;
