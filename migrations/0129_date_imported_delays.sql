-- When the delay of an imported timer from SQL began. NULL if its producer gave a time instead of a delay.
ALTER TABLE queen.import_staged ADD COLUMN delayed_at timestamptz;
