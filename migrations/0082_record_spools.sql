-- The disk spools that may hold messages for this database. Unlike queen.brokers, this table survives a crash and a failover, and keeps
-- the row of a broker that was killed. A broker deletes its row when it shuts down with an empty spool.
CREATE TABLE queen.spools (
    id          uuid PRIMARY KEY,
    broker_id   uuid NOT NULL,
    broker_name text NOT NULL,
    directory   text NOT NULL,
    -- The holds (queen.tenant_states.hold_id) that the broker knows of, and whose tenants have no messages in this spool.
    confirmed   uuid[] NOT NULL DEFAULT '{}'
);

-- Older brokers leave it false. They would write past a hold, so no move runs while one of them is alive.
ALTER TABLE queen.brokers ADD COLUMN knows_tenant_states boolean NOT NULL DEFAULT false;
