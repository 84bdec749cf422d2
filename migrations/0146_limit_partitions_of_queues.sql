-- The queue options maxConcurrencyPerPartition and maxRatePerPartition. The constraint stops an older broker, which does not know
-- them, from making a limited queue ordered.
ALTER TABLE queen.queues
    ADD COLUMN max_concurrency_per_partition integer NOT NULL DEFAULT 0,
    ADD COLUMN max_rate_per_partition float8 NOT NULL DEFAULT 0,
    ADD CONSTRAINT partition_limits_need_unordered CHECK (NOT ordered OR max_concurrency_per_partition = 0 AND max_rate_per_partition = 0);
