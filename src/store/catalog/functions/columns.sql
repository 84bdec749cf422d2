-- Columns that store NULL in place of their usual value, to keep rows short. The planner inlines these functions.

-- Returns the number of messages consumed through a cursor. A NULL column means all messages up to the cursor.
CREATE OR REPLACE FUNCTION queen.consumed(c queen.log_consumers) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce(c.total_consumed, c.committed + 1)
$$;
GRANT EXECUTE ON FUNCTION queen.consumed TO PUBLIC;

-- `created_at` is NULL until the partition's second write, because `last_write_at` holds the same time until then.
CREATE OR REPLACE FUNCTION queen.partition_created_at(p queen.log_partitions) RETURNS timestamptz LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce(p.created_at, p.last_write_at)
$$;
GRANT EXECUTE ON FUNCTION queen.partition_created_at TO PUBLIC;
