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
