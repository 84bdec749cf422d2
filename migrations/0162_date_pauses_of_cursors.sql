-- When `paused_until` was computed. A time in the future shows that the clock was ahead.
ALTER TABLE queen.log_consumers ADD COLUMN pause_set_at timestamptz;
