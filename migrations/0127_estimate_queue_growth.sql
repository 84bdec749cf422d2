-- The messages pushed and the time observed. Both sums decay within about a day, so their ratio is the recent push rate.
ALTER TABLE queen.stats
    ADD COLUMN recent_messages float8 NOT NULL DEFAULT 0,
    ADD COLUMN recent_seconds  float8 NOT NULL DEFAULT 0;
CREATE INDEX stats_large ON queen.stats (retained_bytes) WHERE retained_bytes >= 1048576;
