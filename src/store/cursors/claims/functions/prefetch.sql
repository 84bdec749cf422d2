-- Returns the segments that hold the offsets from `first` to `last`, which the calling statement has just leased. Each is a header of
-- 28 bytes, followed by its frames. prefetch.rs decodes them, and has the same limits.
--
-- The result is NULL if the broker has cached these offsets, or if the segments exceed the memory that it has reserved. The function is
-- volatile, because take_messages can lease messages that are newer than the statement's snapshot.
--
-- All calls of one transaction together return at most 96 KiB, which fits into a socket's buffers. PostgreSQL sends a result before it
-- commits, so with a larger one a frozen broker would keep its cursors locked.
CREATE OR REPLACE FUNCTION queen.prefetch_segments(partition bigint, first bigint, last bigint, cached_partitions bigint[],
    cached_from bigint[], cached_to bigint[])
RETURNS bytea LANGUAGE plpgsql STRICT AS $$
DECLARE
    nth constant int := array_position(cached_partitions, partition);
    bytes_left bigint := 8192 + 1152 * (last - first + 1);
    packed bytea := '';
    segment record;
    room int;
BEGIN
    IF first >= cached_from[nth] AND last <= cached_to[nth] THEN
        RETURN NULL;
    END IF;
    room := coalesce(nullif(current_setting('queen.prefetch_room', true), '')::int, 98304);
    IF room < 0 THEN
        RETURN NULL;
    END IF;
    FOR segment IN
        SELECT base_offset, message_count, created_at, payload_bytes, frames FROM queen.log_segments
        WHERE partition_id = partition AND base_offset <= last AND base_offset >= (
            SELECT base_offset FROM queen.log_segments WHERE partition_id = partition AND base_offset <= first
            ORDER BY base_offset DESC LIMIT 1)
        ORDER BY base_offset
    LOOP
        bytes_left := bytes_left - segment.payload_bytes;
        IF bytes_left < 0 THEN
            RETURN NULL;
        END IF;
        room := room - 28 - length(segment.frames);
        EXIT WHEN room < 0;
        packed := packed || (int8send(segment.base_offset) || timestamptz_send(segment.created_at) || int4send(segment.message_count)
            || int4send(segment.payload_bytes) || int4send(length(segment.frames)) || segment.frames);
    END LOOP;
    RETURN CASE WHEN set_config('queen.prefetch_room', room::text, true)::int >= 0 THEN nullif(packed, '') END;
END $$;
GRANT EXECUTE ON FUNCTION queen.prefetch_segments TO PUBLIC;
