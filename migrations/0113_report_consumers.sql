-- Only a broker knows its waiting pops and rejected acks. The arrays have one element per consumer group.
CREATE UNLOGGED TABLE queen.consumer_reports (
    broker_id uuid PRIMARY KEY,
    group_ids int[] NOT NULL,
    waiting   bigint[] NOT NULL,
    late_acks bigint[] NOT NULL
) WITH (vacuum_truncate = off);
