-- The state of a tenant that is being imported or moved (docs/adr/moving-tenants.md). A tenant without a row works normally.
CREATE TABLE queen.tenant_states (
    tenant     uuid PRIMARY KEY,
    state      text NOT NULL CHECK (state IN ('importing', 'discarded', 'draining', 'held', 'switching', 'moved')),
    -- The move or import that owns the row.
    move_id    uuid NOT NULL,
    -- One attempt to hold the tenant's writes. A move may need several.
    hold_id    uuid,
    -- The id of the other cell of a move, and the name that the operator uses for it.
    peer       text,
    peer_name  text,
    -- For `importing` and `held`: every write that began before this state has ended.
    sealed     boolean NOT NULL DEFAULT false,
    -- For `moved`: the tenant's rows are deleted.
    purged     boolean NOT NULL DEFAULT false,
    -- For `importing`: the state was `moved` before, and is so again if the move is taken back.
    was_moved  boolean NOT NULL DEFAULT false,
    changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    expires_at timestamptz CHECK ((expires_at IS NOT NULL) = (state IN ('draining', 'held')))
);
CREATE INDEX tenant_states_with_rows ON queen.tenant_states (tenant) WHERE NOT purged;

-- The moves that activated a tenant in this cell. An interrupted move reads here whether it got that far.
CREATE TABLE queen.tenant_arrivals (
    move_id    uuid PRIMARY KEY,
    tenant     uuid NOT NULL,
    arrived_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- True while the tenant has a state other than `draining`. Pushes, claims and acks read these rows anyway, so the check is free.
ALTER TABLE queen.queues ADD COLUMN fenced boolean NOT NULL DEFAULT false;
ALTER TABLE queen.consumer_groups ADD COLUMN fenced boolean NOT NULL DEFAULT false;
