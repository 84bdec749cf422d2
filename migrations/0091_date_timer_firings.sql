-- These columns tell a due time that came from a wrong clock from one that is far ahead on purpose.
--   fired_at      when a broker last fired the timer, or tried to
--   is_absolute   whether the producer gave a time instead of a delay
ALTER TABLE queen.timers ADD COLUMN fired_at timestamptz, ADD COLUMN is_absolute boolean NOT NULL DEFAULT false;
ALTER TABLE queen.staged_timers ADD COLUMN is_absolute boolean NOT NULL DEFAULT false;
