-- The checks of a payload that is pushed from SQL.

-- Raises if the arrays and objects of a JSON text are nested more than 1000 levels deep, like src/input/nesting.rs. It reads the text,
-- because jsonb refuses some valid JSON, and drops repeated keys.
CREATE OR REPLACE FUNCTION queen.check_nesting(payload text) RETURNS text
LANGUAGE plpgsql SET standard_conforming_strings = on AS $$
DECLARE
    brackets text COLLATE "C" := payload;
BEGIN
    IF octet_length(payload) - octet_length(replace(replace(brackets, '[', ''), '{', '')) <= 1000 THEN
        RETURN payload;
    END IF;
    brackets := regexp_replace(replace(replace(brackets, '\\', ''), '\"', ''), '(?:"[^"]*"|[^][{}"])+', '', 'g');
    IF EXISTS (SELECT FROM (SELECT sum(CASE WHEN bracket IN ('[', '{') THEN 1 ELSE -1 END) OVER (ROWS UNBOUNDED PRECEDING) AS depth
                            FROM string_to_table(brackets, NULL) bracket) levels WHERE depth > 1000) THEN
        PERFORM queen.refuse_value('payload may be nested at most 1000 levels deep');
    END IF;
    RETURN payload;
END $$;
REVOKE ALL ON FUNCTION queen.check_nesting FROM PUBLIC;

-- Returns the payload if it is valid JSON that is not nested too deeply. The planner inlines this, so a short payload costs no call.
CREATE OR REPLACE FUNCTION queen.checked_payload(payload text) RETURNS json LANGUAGE sql
    RETURN (CASE WHEN octet_length(payload) > 2000 THEN queen.check_nesting(payload) ELSE payload END)::json;
REVOKE ALL ON FUNCTION queen.checked_payload FROM PUBLIC;
