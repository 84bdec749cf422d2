-- For how long deliveries and acks of a queue's messages are remembered; NULL: not at all.
ALTER TABLE queen.queues ADD COLUMN history_seconds int;
CREATE INDEX queues_history ON queen.queues (history_seconds) WHERE history_seconds IS NOT NULL;

-- Written after the fact, in no transaction of a pop or an ack. `hash` is that of the transaction id, `actor` the subject of a token.
CREATE TABLE queen.message_events (
    partition_id bigint NOT NULL,
    hash         bytea NOT NULL,
    at           timestamptz NOT NULL,
    expires_at   timestamptz NOT NULL,
    kind         text NOT NULL,
    group_name   text NOT NULL,
    lease        uuid,
    actor        text,
    broker       text NOT NULL,
    reason       text
);
CREATE INDEX message_events_message ON queen.message_events (partition_id, hash, at);
CREATE INDEX message_events_expiry ON queen.message_events (expires_at);
