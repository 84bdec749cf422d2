-- Wraps a column in a condition that is meant for an index on greatest(column), so that no index on the bare column accepts it
-- (docs/internals/decisions/storage.md). The planner inlines this function.
CREATE OR REPLACE FUNCTION queen.index_key(anyelement) RETURNS anyelement LANGUAGE sql IMMUTABLE AS 'SELECT greatest($1)';
GRANT EXECUTE ON FUNCTION queen.index_key TO PUBLIC;
