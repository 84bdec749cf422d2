-- The age of rows that were written while the clock was behind (docs/internals/decisions/failures.md).
--
-- Such a row has the same date as one that really is old, so its transaction id must tell them apart. While the clock may be behind, every
-- gap of over five seconds between two readings may be its correction, and is not added to the age of the rows written since the step back.

-- Returns how far the clock may have been behind at a reading, or 0.
CREATE OR REPLACE FUNCTION queen.seconds_behind(reading queen.clock) RETURNS float8 LANGUAGE sql IMMUTABLE AS $$
    SELECT greatest(0, -reading.ahead_seconds,
        CASE WHEN reading.seen_at < reading.back_from AND reading.trusted_to IS DISTINCT FROM reading.back_to
             THEN date_part('epoch', reading.back_from - reading.back_to) END)
$$;
GRANT EXECUTE ON FUNCTION queen.seconds_behind TO PUBLIC;

-- Trigger: records a correction together with the reading that shows it. It runs as its owner, because an operator's role may lack
-- privileges on clock_corrections.
CREATE OR REPLACE FUNCTION queen.note_clock_correction() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    behind constant float8 := queen.seconds_behind(OLD);
    gap constant float8 := date_part('epoch', NEW.seen_at - OLD.seen_at);
BEGIN
    IF behind > 0 AND gap > 5 THEN
        -- A gap in which no broker saw a step is an outage, of which only a part can be a correction. The step back was measured too
        -- small if it happened during an outage too.
        INSERT INTO queen.clock_corrections (seen_at, corrected_at, seconds, first_writer)
        VALUES (OLD.seen_at, NEW.seen_at, CASE WHEN NEW.stepped_at = NEW.seen_at THEN gap ELSE least(gap, 2 * behind) END, OLD.first_in_doubt)
        ON CONFLICT DO NOTHING;
    END IF;
    IF queen.seconds_behind(NEW) = 0 AND clock_timestamp() >= NEW.seen_at THEN
        NEW.first_in_doubt := pg_snapshot_xmin(pg_current_snapshot());
        -- A correction that went too far must not keep its rows until the clock reaches its time.
        IF behind > 0 OR gap < 0 THEN
            UPDATE queen.clock_corrections SET corrected_at = NEW.seen_at WHERE corrected_at > NEW.seen_at;
        END IF;
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION queen.note_clock_correction FROM PUBLIC;
CREATE TRIGGER note_correction BEFORE UPDATE ON queen.clock FOR EACH ROW EXECUTE FUNCTION queen.note_clock_correction();

-- Returns the corrections, including one that may have happened between the last reading and the time `at`, because retention can run before
-- the next reading. A row from a restored dump has another xmin, and applies to all transactions. The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.corrections_until(at timestamptz) RETURNS TABLE (corrected_at timestamptz, seconds float8, first_writer xid8)
LANGUAGE sql STABLE AS $$
    SELECT c.corrected_at, c.seconds, CASE WHEN c.xmin = c.writer::xid THEN c.first_writer ELSE '0' END FROM queen.clock_corrections c
    UNION ALL
    SELECT at, date_part('epoch', at - c.seen_at), c.first_in_doubt FROM queen.clock c
    WHERE c.one AND c.seen_at < at - interval '5 seconds' AND queen.seconds_behind(c) > 0
$$;
GRANT EXECUTE ON FUNCTION queen.corrections_until TO PUBLIC;

-- Returns the time from which corrected_time changes nothing, so that a caller can skip it.
CREATE OR REPLACE FUNCTION queen.misdated_before(at timestamptz) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce((SELECT max(corrected_at) FROM queen.corrections_until(at) WHERE corrected_at > '-infinity'), '-infinity');
END $$;
GRANT EXECUTE ON FUNCTION queen.misdated_before TO PUBLIC;

-- Returns the latest time at which a row with this date can really have been written.
CREATE OR REPLACE FUNCTION queen.corrected_time(stored timestamptz, row_xmin xid, at timestamptz) RETURNS timestamptz LANGUAGE plpgsql STABLE AS $$
DECLARE
    row_writer constant xid8 := queen.writer_of(row_xmin);
BEGIN
    RETURN greatest(stored, (SELECT least(stored + make_interval(secs => sum(seconds)), max(corrected_at)) FROM queen.corrections_until(at)
                             WHERE corrected_at > stored AND first_writer <= row_writer));
END $$;
GRANT EXECUTE ON FUNCTION queen.corrected_time TO PUBLIC;
