-- When each consumer group of a queue with groupExpirySeconds was last used, and when a broker last considered deleting it.
CREATE TABLE queen.group_uses (
    group_id       int PRIMARY KEY,
    -- The option's value when the row was written. used_at can lag by a fraction of it, so another value starts a new row.
    expiry_seconds int NOT NULL,
    used_at        timestamptz NOT NULL DEFAULT now(),
    checked_at     timestamptz NOT NULL DEFAULT '-infinity'
) WITH (vacuum_truncate = off, fillfactor = 50);

-- When the broker last reported its waiting groups, and since when it has served pops without interruption.
ALTER TABLE queen.brokers ADD COLUMN uses_reported_at timestamptz, ADD COLUMN serving_since timestamptz;

-- A job covers the dead letters up to its created_at. The filter `before` lowers that time, so older brokers obey it too.
-- started_at then holds the real time of creation.
ALTER TABLE queen.letter_jobs ADD COLUMN started_at timestamptz;
