-- Locks the version of a cursor at `address` if it has this lease, for sql/advance.sql. Returns false if the cursor has changed, for example
-- because its lease was extended during the wait, or if it is locked and `waits` is false.
CREATE OR REPLACE FUNCTION queen.lock_leased_cursor(address tid, lease uuid, waits boolean) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN (address = CASE
        WHEN waits THEN (SELECT ctid FROM queen.log_consumers WHERE ctid = address AND worker_id = lease FOR NO KEY UPDATE)
        ELSE (SELECT ctid FROM queen.log_consumers WHERE ctid = address AND worker_id = lease FOR NO KEY UPDATE SKIP LOCKED) END) IS TRUE;
END $$;
GRANT EXECUTE ON FUNCTION queen.lock_leased_cursor TO PUBLIC;
