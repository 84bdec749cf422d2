-- Who changed what. Ids are UUIDs of version 7: in the order of time, and no count of what other tenants do. What concerns the whole
-- broker stands under the default tenant with `is_cell`.
CREATE TABLE queen.audit_trail (
    tenant  uuid NOT NULL,
    is_cell boolean NOT NULL,
    id      uuid NOT NULL,
    at      timestamptz NOT NULL,
    status  int NOT NULL,
    broker  text NOT NULL,
    subject text,
    action  text NOT NULL,
    request text NOT NULL,
    details text NOT NULL,
    PRIMARY KEY (tenant, is_cell, id)
);
