-- What each consumer group received and acknowledged per minute, on all brokers. Only the busiest groups have a row of their own.
-- Group 0 adds up the others and is written every minute, so a reader can tell an idle group from one that was not recorded.
CREATE TABLE queen.group_minutes (
    bucket       timestamptz NOT NULL,
    group_id     int NOT NULL,
    pop_messages bigint NOT NULL DEFAULT 0,
    ack_success  bigint NOT NULL DEFAULT 0,
    ack_failed   bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (bucket, group_id)
) WITH (vacuum_truncate = off);

-- Pending messages, sampled once a minute for the queues with the largest backlogs. Group 0 is the whole queue. Queue 0 is written
-- with every sample and holds the largest backlog that was left out: if that is 0, a queue without a row had no backlog.
CREATE TABLE queen.lag_minutes (
    bucket   timestamptz NOT NULL,
    queue_id int NOT NULL,
    group_id int NOT NULL,
    lag      bigint NOT NULL,
    PRIMARY KEY (bucket, queue_id, group_id)
) WITH (vacuum_truncate = off);
