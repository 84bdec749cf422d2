-- The queue options maxDeliveries, retryBackoff and retryDelayMax. The defaults turn them off. An older broker does not name these
-- columns, so its `configure` leaves them as they are.
ALTER TABLE queen.queues
    ADD COLUMN max_deliveries  int NOT NULL DEFAULT 0,
    ADD COLUMN retry_backoff   float8 NOT NULL DEFAULT 1,
    ADD COLUMN retry_delay_max int NOT NULL DEFAULT 0;
