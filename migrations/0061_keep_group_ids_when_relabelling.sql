-- Groups that the queue already has are skipped before the insertion, because ON CONFLICT would use up a 32-bit id for each.
CREATE OR REPLACE FUNCTION queen.register_label_groups() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO queen.consumer_groups (queue_id, name, mode, subscribed_at, snapshot, registered_at, conflation)
    SELECT DISTINCT ON (s.group_name) NEW.id, s.group_name, s.mode,
        CASE WHEN s.mode = 'timestamp' THEN s.subscribed_at
             WHEN TG_OP = 'INSERT' THEN NEW.created_at - interval '1 minute' ELSE clock_timestamp() END,
        CASE WHEN TG_OP = 'UPDATE' THEN pg_current_snapshot() END, clock_timestamp(), s.conflation
    FROM (VALUES (NEW.namespace, ''), ('', NEW.task), (NEW.namespace, NEW.task)) AS label (namespace, task)
    JOIN queen.label_subscriptions s
      ON s.tenant = NEW.tenant AND s.namespace = label.namespace AND s.task = label.task
    WHERE s.seen_at > clock_timestamp() - interval '10 minutes'
      AND (SELECT 1 FROM queen.consumer_groups g WHERE g.queue_id = NEW.id AND g.name = s.group_name) IS NULL
    ORDER BY s.group_name, s.seen_at
    ON CONFLICT (queue_id, name) DO NOTHING;
    RETURN NULL;
END $$;
