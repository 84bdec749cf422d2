-- Trigger: deletes the scan mark and the statistics of a deleted group.
CREATE OR REPLACE FUNCTION queen.delete_scan_mark() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    DELETE FROM queen.scan_marks WHERE group_id = OLD.id;
    DELETE FROM queen.group_stats WHERE group_id = OLD.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.delete_scan_mark FROM PUBLIC;
CREATE TRIGGER delete_scan_mark AFTER DELETE OR UPDATE OF id ON queen.consumer_groups FOR EACH ROW
EXECUTE FUNCTION queen.delete_scan_mark();
