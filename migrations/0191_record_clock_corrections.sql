-- Earlier transactions have dated their rows by a clock that was not behind.
ALTER TABLE queen.clock ADD COLUMN first_in_doubt xid8 NOT NULL DEFAULT '0';

-- The clock gained `seconds` between the readings `seen_at` and `corrected_at`, after it had been behind since the transaction `first_writer`.
CREATE TABLE queen.clock_corrections (
    seen_at      timestamptz PRIMARY KEY,
    corrected_at timestamptz NOT NULL,
    seconds      float8 NOT NULL,
    first_writer xid8 NOT NULL,
    writer       xid8 NOT NULL DEFAULT pg_current_xact_id()
);
CREATE INDEX clock_corrections_by_time ON queen.clock_corrections (corrected_at);
