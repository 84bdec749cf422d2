-- What a tenant may keep of keys and timers; NULL is no limit. Where grants are required, a tenant without a row has neither.
CREATE TABLE queen.kv_quota (
    tenant              uuid PRIMARY KEY,
    max_rows            bigint CHECK (max_rows >= 0),
    max_bytes           bigint CHECK (max_bytes >= 0),
    max_timers          bigint CHECK (max_timers >= 0),
    max_horizon_seconds bigint CHECK (max_horizon_seconds >= 0)
);
