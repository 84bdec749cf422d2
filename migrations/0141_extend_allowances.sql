ALTER TABLE queen.group_allowances ADD COLUMN held bigint, ADD COLUMN recent_held bigint NOT NULL DEFAULT 0,
    ADD COLUMN recent_partition_ids bigint[] NOT NULL DEFAULT '{}', ADD COLUMN recent_lease_ids uuid[] NOT NULL DEFAULT '{}',
    ADD COLUMN recount_at int NOT NULL DEFAULT 0;
