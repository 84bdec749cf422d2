-- The class of a due delivery says what the delivery waits for. Classes are numbered from 1, because they are also the subscripts of
-- arrays with one element per class, such as the marks in due.sql. Cursors store these arrays, so the numbers must not change.
--
-- The names are functions because the planner replaces them with their values. A PL/pgSQL constant would be set on every call, and would
-- be a parameter in the plans.

-- The delivery waits for nothing. This includes messages that must be dead-lettered or redriven.
CREATE OR REPLACE FUNCTION queen.class_immediate() RETURNS int LANGUAGE sql IMMUTABLE AS $$ SELECT 1 $$;
GRANT EXECUTE ON FUNCTION queen.class_immediate TO PUBLIC;

-- The message has been delivered three times, and goes behind the messages that were waiting when it became due.
CREATE OR REPLACE FUNCTION queen.class_behind_backlog() RETURNS int LANGUAGE sql IMMUTABLE AS $$ SELECT 2 $$;
GRANT EXECUTE ON FUNCTION queen.class_behind_backlog TO PUBLIC;

-- The message waits for its turn for a last delivery under maxDeliveries.
CREATE OR REPLACE FUNCTION queen.class_last_delivery() RETURNS int LANGUAGE sql IMMUTABLE AS $$ SELECT 3 $$;
GRANT EXECUTE ON FUNCTION queen.class_last_delivery TO PUBLIC;

-- Packs the limits on which a class depends: maxDeliveries (0 for none), and the receives before a redrive (NULL for none).
CREATE OR REPLACE FUNCTION queen.class_limits(deliveries_max int, receives_max int) RETURNS int[] LANGUAGE sql IMMUTABLE AS $$
    SELECT ARRAY[deliveries_max, receives_max]
$$;
GRANT EXECUTE ON FUNCTION queen.class_limits TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.deliveries_max_of(limits int[]) RETURNS int LANGUAGE sql IMMUTABLE AS $$ SELECT limits[1] $$;
GRANT EXECUTE ON FUNCTION queen.deliveries_max_of TO PUBLIC;

CREATE OR REPLACE FUNCTION queen.receives_max_of(limits int[]) RETURNS int LANGUAGE sql IMMUTABLE AS $$ SELECT limits[2] $$;
GRANT EXECUTE ON FUNCTION queen.receives_max_of TO PUBLIC;

-- Returns the class of a due delivery. `limits` is the result of class_limits.
CREATE OR REPLACE FUNCTION queen.due_class(receives int, expiries smallint, is_final boolean, lease_id uuid, limits int[])
RETURNS int LANGUAGE sql STABLE AS $$
    SELECT CASE
        WHEN queen.deliveries_max_of(limits) > 0
            AND queen.expiries_of(expiries, lease_id) >= greatest(queen.deliveries_max_of(limits) - 1, 1)
        THEN CASE WHEN is_final AND NOT queen.is_auto_ack_lease(lease_id)
                      AND queen.expiries_of(expiries, lease_id) >= queen.deliveries_max_of(limits)
                  THEN queen.class_immediate() ELSE queen.class_last_delivery() END
        WHEN receives < 3 OR receives >= queen.receives_max_of(limits) THEN queen.class_immediate()
        ELSE queen.class_behind_backlog() END
$$;
GRANT EXECUTE ON FUNCTION queen.due_class TO PUBLIC;
