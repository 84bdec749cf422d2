-- Since when pops of a queue get nothing. No option: an application that configures its queue at every start must not end a pause.
ALTER TABLE queen.queues ADD COLUMN paused_at timestamptz;
