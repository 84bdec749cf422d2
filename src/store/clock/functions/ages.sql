-- The age of rows that were written while the clock was ahead (docs/adr/wrong-clock.md).

-- Returns the time from which retention counts the age of a row. For a row that is dated in the future, this is the first row of
-- clock_marks after its transaction. A mark from a restored dump has another xmin, and is ignored. The calling transaction must already
-- have an id.
CREATE OR REPLACE FUNCTION queen.aged_from(created_at timestamptz, row_xmin xid) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    row_writer xid8 := greatest(pg_current_xact_id()::text::bigint - age(row_xmin), 0)::text::xid8;
BEGIN
    RETURN least(created_at, statement_timestamp(),
        (SELECT m.at FROM queen.clock_marks m WHERE m.writer > row_writer AND m.xmin = m.writer::xid ORDER BY m.writer LIMIT 1));
END $$;
GRANT EXECUTE ON FUNCTION queen.aged_from TO PUBLIC;
