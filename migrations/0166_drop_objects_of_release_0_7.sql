-- Only release 0.7.0 used these objects, and it can no longer run beside this schema.
DROP FUNCTION queen.broker_without_waiting_jobs, queen.last_skipped(bigint, bigint, bigint, timestamptz, pg_snapshot);
DROP TABLE queen.older_seeks;
ALTER TABLE queen.letter_jobs DROP upgraded_holder, DROP partition_holder;
ALTER TABLE queen.stats DROP summed_by, DROP summing_at;
ALTER TABLE queen.brokers
    DROP knows_group_replays, DROP knows_tenant_states, DROP knows_job_queues, DROP knows_waiting_jobs, DROP present_since;
