-- Reads dead letters. The planner inlines these functions.

-- The dead letters of some partitions. It reads no others, and the caller sorts them.
CREATE OR REPLACE FUNCTION queen.letters_in(partitions bigint[]) RETURNS SETOF queen.dead_letters LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.dead_letters WHERE partition_id = ANY ($1) OFFSET 0
$$;
GRANT EXECUTE ON FUNCTION queen.letters_in TO PUBLIC;

-- The producer's id if the message was a replay, and otherwise NULL. PostgreSQL cannot parse all of the headers, because their values may
-- contain NUL. Naming the backslash makes the pattern independent of `standard_conforming_strings`.
CREATE OR REPLACE FUNCTION queen.original_id(headers text) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT substring($1 FROM '"queen-original-transaction-id":("(?:[^"[.backslash.]]|[[.backslash.]].)*")')::json #>> '{}'
$$;
GRANT EXECUTE ON FUNCTION queen.original_id TO PUBLIC;

-- At least the first `chars` characters of a reason (`reasons.rs`). If there is a search pattern, an encrypted reason is read whole,
-- because only the broker can search it.
CREATE OR REPLACE FUNCTION queen.reason_start(reason text, chars integer, pattern text DEFAULT NULL) RETURNS text
LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN NOT starts_with($1, '[encrypted] {"encrypted":') THEN left($1, $2)
        WHEN $3 IS NOT NULL THEN $1 ELSE split_part($1, chr(10), 1) END
$$;
GRANT EXECUTE ON FUNCTION queen.reason_start TO PUBLIC;

-- Leaves out the dead letters of deleted queues, which remain until the background removal reaches them.
CREATE OR REPLACE FUNCTION queen.live_letters() RETURNS SETOF queen.dead_letters LANGUAGE sql STABLE AS $$
    SELECT * FROM queen.dead_letters d WHERE (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL
$$;
GRANT EXECUTE ON FUNCTION queen.live_letters TO PUBLIC;

-- The ids and sizes of one page of dead letters, newest first, without fetching payloads from the TOAST table. `before` is the size of
-- the earlier rows. Each combination of filters needs another index, so it has its own branch, and only that one runs.
CREATE OR REPLACE FUNCTION queen.page_of_letters(queue integer, reader text, size bigint, skipped bigint, owner uuid, partitions bigint[])
RETURNS TABLE (id uuid, failed_at timestamptz, bytes bigint, before numeric) LANGUAGE sql STABLE AS $$
    SELECT *, sum(bytes) OVER (ORDER BY failed_at DESC, id DESC) - bytes FROM (
        SELECT id, failed_at, octet_length(payload)::bigint + octet_length(reason) + octet_length(transaction_id) + octet_length(queue_name)
            + octet_length(partition_name) + octet_length(group_name) + coalesce(octet_length(headers), 0) AS bytes FROM (
        (SELECT * FROM queen.letters_in(partitions) d WHERE partitions IS NOT NULL AND tenant = owner AND queue_id = coalesce(queue, queue_id)
                AND group_name = coalesce(reader, group_name) AND (SELECT 1 FROM queen.queues q WHERE q.id = d.queue_id) IS NOT NULL
            ORDER BY failed_at DESC, id DESC LIMIT size OFFSET skipped)
        UNION ALL (SELECT * FROM queen.live_letters() WHERE partitions IS NULL AND queue IS NULL AND reader IS NULL AND tenant = owner
            ORDER BY failed_at DESC, id DESC LIMIT size OFFSET skipped)
        UNION ALL (SELECT * FROM queen.live_letters() WHERE partitions IS NULL AND queue IS NOT NULL AND reader IS NULL
                AND queue_id = queue AND (tenant = owner) IS TRUE
            ORDER BY failed_at DESC, id DESC LIMIT size OFFSET skipped)
        UNION ALL (SELECT * FROM queen.live_letters() WHERE partitions IS NULL AND queue IS NULL AND reader IS NOT NULL
                AND queen.index_key(tenant) = owner AND queen.index_key(group_name) = reader
            ORDER BY queen.index_key(failed_at) DESC, queen.index_key(id) DESC LIMIT size OFFSET skipped)
        UNION ALL (SELECT * FROM queen.live_letters() WHERE partitions IS NULL AND queue IS NOT NULL AND reader IS NOT NULL
                AND queen.index_key(queue_id) = queue AND (tenant = owner) IS TRUE AND queen.index_key(group_name) = reader
            ORDER BY queen.index_key(failed_at) DESC, queen.index_key(id) DESC LIMIT size OFFSET skipped)) d) l
$$;
GRANT EXECUTE ON FUNCTION queen.page_of_letters TO PUBLIC;
