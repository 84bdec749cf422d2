-- Replays and deletions of many dead letters. Any broker takes the next step (src/broker/admin/letter_jobs.rs).
--   after_at, after_id   the last dead letter that the pass (counting, then running) has looked at
--   in_hand, lanes       dead letters of the next step with their partitions: written first, so that a repeated step counts the same ones
--   holder, due_at       who takes a step, and from when on somebody else may; NULL once the job has ended
CREATE TABLE queen.letter_jobs (
    id         uuid PRIMARY KEY,
    tenant     uuid NOT NULL,
    action     text NOT NULL CHECK (action IN ('replay', 'delete')),
    queue      text,
    group_name text,
    since      timestamptz,
    words      text NOT NULL,
    causes     text[] NOT NULL,
    letters    uuid[] NOT NULL,
    to_queue   text,
    state      text NOT NULL DEFAULT 'counting' CHECK (state IN ('counting', 'running', 'done', 'cancelled')),
    total      bigint NOT NULL DEFAULT 0,
    done       bigint NOT NULL DEFAULT 0,
    kept       bigint NOT NULL DEFAULT 0,
    failed     bigint NOT NULL DEFAULT 0,
    error      text,
    after_at   timestamptz,
    after_id   uuid,
    in_hand    uuid[] NOT NULL DEFAULT '{}',
    lanes      bigint[] NOT NULL DEFAULT '{}',
    holder     uuid,
    due_at     timestamptz DEFAULT now(),
    created_at timestamptz NOT NULL DEFAULT now(),
    ended_at   timestamptz
);
CREATE INDEX letter_jobs_tenant ON queen.letter_jobs (tenant, created_at);
CREATE INDEX letter_jobs_due ON queen.letter_jobs (due_at);
CREATE INDEX letter_jobs_ended ON queen.letter_jobs (ended_at);
