-- When each consumer group of a queue with groupExpirySeconds was last used, and when a broker last considered deleting it.
CREATE TABLE queen.group_uses (
    group_id   int PRIMARY KEY,
    used_at    timestamptz NOT NULL DEFAULT now(),
    checked_at timestamptz NOT NULL DEFAULT '-infinity'
) WITH (vacuum_truncate = off, fillfactor = 50);

-- A job covers the dead letters up to its created_at. The filter `before` lowers that time, so older brokers obey it too.
-- started_at then holds the real time of creation.
ALTER TABLE queen.letter_jobs ADD COLUMN started_at timestamptz;
