-- What an operator allows one tenant. Where a column is null, the settings of the brokers hold.
CREATE TABLE queen.tenant_limits (
    tenant              uuid PRIMARY KEY,
    requests_per_second bigint CHECK (requests_per_second > 0),
    messages_per_second bigint CHECK (messages_per_second > 0),
    stored_bytes        bigint CHECK (stored_bytes > 0),
    queues              bigint CHECK (queues > 0),
    parked_pops         bigint CHECK (parked_pops > 0)
);
