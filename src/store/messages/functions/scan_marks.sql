-- Triggers that delete or cancel the rows of scan_marks.

CREATE OR REPLACE FUNCTION queen.delete_scan_mark() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.scan_marks WHERE group_id = OLD.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_scan_mark FROM PUBLIC;

-- Up to release 0.4, a seek updates its group's row only in the first of its transactions. A row trigger could tell the group of the
-- later ones, but would slow down every pop and ack.
CREATE OR REPLACE FUNCTION queen.note_older_seek() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO queen.older_seeks (writer) VALUES (pg_current_xact_id()) ON CONFLICT (one) DO UPDATE SET writer = excluded.writer;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.note_older_seek FROM PUBLIC;
