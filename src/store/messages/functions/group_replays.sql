-- Replayed dead letters that some consumer groups must not receive.

-- The form without `has_filtered`. Release 0.8.0 calls it, and the default lets those calls reach the new form.
DROP FUNCTION IF EXISTS queen.hidden_offsets(bigint, int, bigint, bigint);

-- Whether a row of `queen.group_replays` hides its message from a group. NULL means that it is meant for all groups, including this one.
CREATE OR REPLACE FUNCTION queen.hides(only_group text, hidden_from text[], reader text) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN CASE WHEN reader = ANY (hidden_from) THEN true ELSE only_group <> reader END;
GRANT EXECUTE ON FUNCTION queen.hides TO PUBLIC;

-- Returns the offsets from `low` to `high` that a group must not receive, in ascending order. They include those that its filter has left out
-- of its latest lease. A lease can span such offsets, so all code that counts a lease's messages by position calls this function.
-- A caller that has read the cursor passes `has_filtered`, which spares groups without a filter a second lookup.
CREATE OR REPLACE FUNCTION queen.hidden_offsets(partition_id bigint, group_id int, low bigint, high bigint, has_filtered boolean DEFAULT true)
RETURNS bigint[] LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
    replays bigint[];
    filtered bigint[];
BEGIN
    IF low > high THEN
        RETURN '{}';
    END IF;
    replays := ARRAY(
        SELECT r.log_offset FROM queen.group_replays r
        WHERE r.partition_id = hidden_offsets.partition_id AND r.log_offset BETWEEN low AND high
          AND queen.hides(r.group_name, r.hidden_from, (SELECT g.name FROM queen.consumer_groups g WHERE g.id = hidden_offsets.group_id))
          AND (r.lease_ids IS NULL OR (SELECT c.worker_id = ANY (r.lease_ids) AND c.lease_expires_at > now() FROM queen.log_consumers c
                                       WHERE c.partition_id = r.partition_id AND c.group_id = hidden_offsets.group_id LIMIT 1) IS NOT TRUE)
        ORDER BY r.log_offset);
    filtered := CASE WHEN has_filtered THEN queen.filtered_offsets(partition_id, group_id, low, high) END;
    IF filtered IS NULL THEN
        RETURN replays;
    END IF;
    RETURN ARRAY(SELECT DISTINCT unnest(replays || filtered) ORDER BY 1);
END $$;
GRANT EXECUTE ON FUNCTION queen.hidden_offsets TO PUBLIC;
