-- The message's headers as a JSON object, or NULL.
ALTER TABLE queen.staged_messages ADD COLUMN headers text;

-- During a rolling upgrade, a broker of an older version would store the message without its headers. The trigger recognizes such a
-- broker by the text of its statement. That broker then holds the partition's messages back, and a current broker stores them in order.
CREATE FUNCTION queen.guard_staged_headers() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RAISE EXCEPTION 'this broker is too old to store a message with headers in queue "%"; an upgraded broker will store it', OLD.queue
        USING ERRCODE = 'feature_not_supported';
END $$;
REVOKE ALL ON FUNCTION queen.guard_staged_headers FROM PUBLIC;

CREATE TRIGGER guard_headers AFTER DELETE ON queen.staged_messages FOR EACH ROW
    WHEN (OLD.headers IS NOT NULL AND strpos(current_query(), 'RETURNING s.writer::text, s.id') > 0)
    EXECUTE FUNCTION queen.guard_staged_headers();
