-- Protects timers from older brokers during a rolling upgrade.

-- Trigger: stops an older broker from firing a timer that has headers, deduplication or a staged change. That broker tries again later, and
-- a current broker fires the timer in the meantime.
CREATE OR REPLACE FUNCTION queen.guard_timer_firing() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF OLD.headers IS NOT NULL OR OLD.deduplicates
        OR EXISTS (SELECT FROM queen.staged_timers s WHERE s.tenant = OLD.tenant AND s.queue = OLD.queue AND s.key = OLD.key) THEN
        RAISE EXCEPTION 'this broker is too old to fire timer "%" of queue "%"; an upgraded broker will fire it', OLD.key, OLD.queue
            USING ERRCODE = 'feature_not_supported';
    END IF;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.guard_timer_firing FROM PUBLIC;

-- Trigger: clears the headers and the deduplication flag of a timer that an older broker replaces.
CREATE OR REPLACE FUNCTION queen.reset_timer_extras() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    NEW.headers := NULL;
    NEW.deduplicates := false;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION queen.reset_timer_extras FROM PUBLIC;
