-- The age of rows that were written while the clock was ahead (docs/internals/decisions/failures.md).

-- Returns the full id of the transaction that wrote a visible row. A frozen row keeps its 32-bit xmin, so the distance to it is taken
-- modulo 2^32, from an id that is newer than every visible row.
CREATE OR REPLACE FUNCTION queen.writer_of(row_xmin xid) RETURNS xid8 LANGUAGE plpgsql STABLE AS $$
DECLARE
    newest constant bigint := pg_snapshot_xmax(pg_current_snapshot())::text::bigint;
BEGIN
    RETURN greatest(newest - ((newest - row_xmin::text::bigint) & 4294967295), 0)::text::xid8;
END $$;
GRANT EXECUTE ON FUNCTION queen.writer_of TO PUBLIC;

-- Returns the time from which retention counts the age of a row. For a row that is dated in the future, this is the first row of
-- clock_marks after its transaction. A mark from a restored dump has another xmin, and is ignored.
CREATE OR REPLACE FUNCTION queen.aged_from(created_at timestamptz, row_xmin xid) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    row_writer constant xid8 := queen.writer_of(row_xmin);
BEGIN
    RETURN least(created_at, statement_timestamp(),
        (SELECT m.at FROM queen.clock_marks m WHERE m.writer > row_writer AND m.xmin = m.writer::xid ORDER BY m.writer LIMIT 1));
END $$;
GRANT EXECUTE ON FUNCTION queen.aged_from TO PUBLIC;
