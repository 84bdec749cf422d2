-- The column `last_error` of cursors and deliveries. src/store/cursors/acks/last_errors.rs describes its format.

-- Builds a last error. `body` is NULL if the nack had no text.
CREATE OR REPLACE FUNCTION queen.pack_error(log_offset bigint, is_encrypted boolean, body bytea) RETURNS bytea LANGUAGE sql IMMUTABLE
RETURN int8send(log_offset) || boolsend(is_encrypted IS TRUE) || coalesce(body, '');
GRANT EXECUTE ON FUNCTION queen.pack_error TO PUBLIC;

-- Returns the offset of the message that failed.
CREATE OR REPLACE FUNCTION queen.error_offset(error bytea) RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN ('x' || encode(substr(error, 1, 8), 'hex'))::bit(64)::bigint;
GRANT EXECUTE ON FUNCTION queen.error_offset TO PUBLIC;

-- Returns the stored text, or NULL if there is none.
CREATE OR REPLACE FUNCTION queen.error_body(error bytea) RETURNS bytea LANGUAGE sql IMMUTABLE
RETURN CASE WHEN get_byte(error, 8) < 2 THEN nullif(substr(error, 10), '') END;
GRANT EXECUTE ON FUNCTION queen.error_body TO PUBLIC;

-- Returns the text of an error, or NULL if it is encrypted, or does not fit the database's encoding.
CREATE OR REPLACE FUNCTION queen.error_text(error bytea) RETURNS text LANGUAGE plpgsql STRICT AS $$
BEGIN
    RETURN CASE WHEN get_byte(error, 8) = 0 THEN convert_from(queen.error_body(error), 'UTF8')::json #>> '{}' END;
EXCEPTION WHEN data_exception THEN
    RETURN NULL;
END $$;
GRANT EXECUTE ON FUNCTION queen.error_text TO PUBLIC;

-- Returns the error, or NULL if its message was removed or expired while a consumer held it. An error can quote the payload.
CREATE OR REPLACE FUNCTION queen.unless_removed(part bigint, error bytea) RETURNS bytea LANGUAGE plpgsql STRICT AS $$
BEGIN
    PERFORM FROM queen.group_replays WHERE partition_id = part AND log_offset = queen.error_offset(error) AND group_name = '';
    RETURN CASE WHEN NOT FOUND AND queen.error_offset(error) >= (
        SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1) THEN error END;
END $$;
GRANT EXECUTE ON FUNCTION queen.unless_removed TO PUBLIC;

-- Deletes the errors of a partition's messages that are no longer stored, from the offset `low` on. It skips locked rows.
CREATE OR REPLACE FUNCTION queen.drop_orphaned_errors(part bigint, low bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    stored_from constant bigint := (SELECT log_start FROM queen.log_partitions WHERE id BETWEEN part AND part ORDER BY id DESC LIMIT 1);
    below bigint := 2147483648;
    c record;
BEGIN
    -- One backward lookup per cursor skips its old versions.
    LOOP
        SELECT ctid, group_id, handed_out, last_error INTO c FROM queen.log_consumers
        WHERE partition_id = part AND group_id < below ORDER BY group_id DESC LIMIT 1;
        EXIT WHEN NOT FOUND;
        below := c.group_id;
        IF queen.error_offset(c.last_error) < stored_from THEN
            UPDATE queen.log_consumers SET last_error = NULL
            WHERE ctid = (SELECT ctid FROM queen.log_consumers WHERE ctid = c.ctid FOR NO KEY UPDATE SKIP LOCKED);
        END IF;
        IF c.handed_out >= low THEN
            UPDATE queen.deliveries SET last_error = NULL WHERE ctid = ANY (ARRAY (
                SELECT ctid FROM queen.deliveries WHERE partition_id = part AND group_id = c.group_id
                    AND log_offset >= low AND log_offset < stored_from AND last_error IS NOT NULL FOR UPDATE SKIP LOCKED));
        END IF;
    END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION queen.drop_orphaned_errors TO PUBLIC;

-- Writes the last error of an unfinished message, unless another transaction has locked its row. If `lease` is given, it replaces only
-- the placeholder of that lease, so that it cannot overwrite a newer error or undo an erasure.
CREATE OR REPLACE FUNCTION queen.set_error(part bigint, reader int, error bytea, lease uuid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    target constant bigint := queen.error_offset(error);
    placeholder constant bytea := int8send(target) || decode('02', 'hex') || uuid_send(lease);
    address tid;
BEGIN
    SELECT ctid INTO address FROM queen.deliveries WHERE partition_id = part AND group_id = reader AND log_offset = target
    LIMIT 1 FOR UPDATE SKIP LOCKED;
    IF FOUND THEN
        UPDATE queen.deliveries SET last_error = queen.unless_removed(part, error)
        WHERE ctid = address AND (lease IS NULL OR last_error = placeholder);
        RETURN;
    END IF;
    SELECT ctid INTO address FROM queen.log_consumers WHERE partition_id = part AND group_id BETWEEN reader AND reader
    ORDER BY group_id DESC LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED;
    UPDATE queen.log_consumers SET last_error = queen.unless_removed(part, error)
    WHERE ctid = address AND (lease IS NULL OR last_error = placeholder);
END $$;
GRANT EXECUTE ON FUNCTION queen.set_error TO PUBLIC;

-- Keeps the error of the nack that queen.ack has just staged. PostgreSQL has no encryption key, so on an encrypted queue the text
-- travels with the staged ack, and the message gets a placeholder.
CREATE OR REPLACE FUNCTION queen.keep_error(part bigint, reader int, target bigint, lease uuid, reason text, encrypts boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    error bytea;
BEGIN
    reason := regexp_replace(left(nullif(reason, ''), 1000), format('[%s-%s%s-%s]', chr(1), chr(8), chr(11), chr(31)), ' ', 'g');
    WHILE octet_length(reason) > 1000 LOOP
        reason := left(reason, -((octet_length(reason) - 997) / 4));
    END LOOP;
    error := queen.pack_error(target, false, convert_to(to_json(reason)::text, 'UTF8'));
    IF encrypts AND reason IS NOT NULL THEN
        UPDATE queen.staged_acks SET last_error = error
        WHERE ctid = (SELECT ctid FROM queen.staged_acks WHERE writer = (SELECT pg_current_xact_id()) ORDER BY id DESC LIMIT 1);
        error := int8send(target) || decode('02', 'hex') || uuid_send(lease);
    END IF;
    PERFORM queen.set_error(part, reader, error, NULL);
END $$;
REVOKE ALL ON FUNCTION queen.keep_error FROM PUBLIC;
