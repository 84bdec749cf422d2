-- The time from which a poll reads, so that it skips older dead rows (`Lookback` in `old_versions.rs`). NULL sets no limit.
CREATE OR REPLACE FUNCTION queen.seconds_ago(seconds float8) RETURNS timestamptz LANGUAGE sql STABLE AS $$
    SELECT coalesce(statement_timestamp() - make_interval(secs => seconds), '-infinity')
$$;
GRANT EXECUTE ON FUNCTION queen.seconds_ago TO PUBLIC;
