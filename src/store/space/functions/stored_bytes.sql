-- The size that the limits and statistics assign to stored messages, which approximates their disk use.

-- `frame_bytes` is the size of the segments' contents, and `partitions` counts those that hold a segment. A segment also has a row
-- header, a row of hashes and two index entries. A partition has a row, index entries and usually a cursor or two. The broker repeats
-- the overhead of a segment as `SEGMENT_BYTES`.
CREATE OR REPLACE FUNCTION queen.stored_bytes(frame_bytes bigint, segments bigint, partitions bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
    SELECT frame_bytes + 200 * segments + 400 * partitions
$$;
GRANT EXECUTE ON FUNCTION queen.stored_bytes TO PUBLIC;

-- Lowers the estimated size of a queue with maxStoredBytes after a deletion, because the next measurement of a large queue can be
-- minutes away. That measurement also makes up for a row that is skipped here.
CREATE OR REPLACE FUNCTION queen.release_bytes(queue integer, bytes bigint) RETURNS void LANGUAGE plpgsql STRICT AS $$
BEGIN
    UPDATE queen.queue_usage SET measured_bytes = greatest(measured_bytes - bytes, 0)
    WHERE queue_id = (SELECT queue_id FROM queen.queue_usage WHERE queue_id = queue FOR UPDATE SKIP LOCKED);
END $$;
GRANT EXECUTE ON FUNCTION queen.release_bytes TO PUBLIC;
