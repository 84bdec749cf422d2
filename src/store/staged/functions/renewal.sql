-- Renews the lease on a batch whose size the broker chose, when an application acknowledges a part of it from SQL.

-- Trigger: runs in the application's transaction, because a later write by a broker would abort the application's next transaction
-- under REPEATABLE READ. It is deferred until the commit, so the other messages of the lease are locked only briefly.
--
-- Nothing is written during the first tenth of a lease. Most batches end by then, so their transactions can also run in parallel.
CREATE OR REPLACE FUNCTION queen.renew_acked_lease() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    lease constant uuid := NEW.worker_id;
    is_unordered constant boolean := queen.is_unordered_lease(lease::text);
    is_listed constant boolean := NOT is_unordered AND substr(lease::text, 16, 1) >= '8' COLLATE "C";
    moment constant timestamptz := clock_timestamp();
    due tid[];
BEGIN
    IF NEW.is_over AND NOT is_listed AND NOT is_unordered OR current_setting('queen.renewed_lease', true) = lease::text THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('queen.renewed_lease', lease::text, true);
    IF is_unordered THEN
        due := ARRAY(SELECT ctid FROM queen.deliveries
                     WHERE lease_id = lease AND coalesce(moment BETWEEN started_at + (due_at - started_at) / 10 AND due_at, false));
    ELSE
        due := ARRAY(
            SELECT c.ctid
            FROM (SELECT id, queen.leased_group(id, lease) AS group_id
                  FROM unnest(CASE WHEN is_listed THEN queen.lease_partitions(lease::text) ELSE ARRAY[NEW.partition_id] END) AS id
                  OFFSET 0) u,
                LATERAL (SELECT ctid, lease_acquired_at AS began, lease_expires_at AS ends FROM queen.log_consumers
                         WHERE partition_id = u.id AND group_id BETWEEN u.group_id AND u.group_id ORDER BY group_id DESC LIMIT 1) c
            WHERE moment BETWEEN c.began + (c.ends - c.began) / 10 AND c.ends);
    END IF;
    IF due = '{}' THEN
        RETURN NULL;
    END IF;
    BEGIN
        IF is_unordered THEN
            UPDATE queen.deliveries SET started_at = moment, due_at = greatest(due_at, moment + (due_at - started_at))
            WHERE ctid = ANY (ARRAY(SELECT ctid FROM queen.deliveries WHERE ctid = ANY (due) AND (lease_id = lease) IS TRUE
                                    FOR UPDATE SKIP LOCKED));
        ELSE
            UPDATE queen.log_consumers
            SET lease_acquired_at = moment, lease_expires_at = greatest(lease_expires_at, moment + (lease_expires_at - lease_acquired_at))
            WHERE ctid = ANY (ARRAY(SELECT ctid FROM queen.log_consumers WHERE ctid = ANY (due) AND worker_id = lease
                                    FOR NO KEY UPDATE SKIP LOCKED));
            -- `Store::purge_leases` explains the hour.
            UPDATE queen.leases SET expires_at = greatest(expires_at, moment + interval '1 hour')
            WHERE id = (SELECT id FROM queen.leases WHERE is_listed AND id = lease FOR UPDATE SKIP LOCKED);
        END IF;
    EXCEPTION WHEN serialization_failure THEN
        -- A concurrent ack or extension has changed the lease. That must not cost the application its transaction.
        NULL;
    END;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION queen.renew_acked_lease FROM PUBLIC;
CREATE CONSTRAINT TRIGGER renew_lease AFTER INSERT ON queen.staged_acks DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (queen.is_paced_lease(new.worker_id))
EXECUTE FUNCTION queen.renew_acked_lease();
