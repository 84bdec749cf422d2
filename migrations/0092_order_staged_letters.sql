-- The id of a staged dead letter becomes a UUIDv7 that holds the time of the ack, to the microsecond. Brokers store the letters in the
-- order of their ids, and use that time as failed_at, by which replays are ordered. A new column would break the prepared
-- SELECT * of brokers of the previous release.
ALTER TABLE queen.staged_letters ALTER COLUMN id SET DEFAULT
    (left(queen.timer_message_id(clock_timestamp(), now())::text, 19) || right(gen_random_uuid()::text, 17))::uuid;
