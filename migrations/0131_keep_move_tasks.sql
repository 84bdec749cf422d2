-- Background tasks that move the messages of a dead-letter queue to other queues. Any broker can run a task's next step.
CREATE TABLE queen.move_tasks (
    id          uuid PRIMARY KEY,
    tenant      uuid NOT NULL,
    queue_id    int NOT NULL,
    -- NULL returns each message to the queue from which it came.
    destination text,
    per_second  int,
    state       text NOT NULL DEFAULT 'running',
    total       bigint NOT NULL,
    moved       bigint NOT NULL DEFAULT 0,
    error       text,
    holder      uuid,
    -- When the next step may start. NULL once the task has ended.
    due_at      timestamptz DEFAULT now(),
    created_at  timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX move_tasks_by_queue ON queen.move_tasks (tenant, queue_id, created_at);
CREATE UNIQUE INDEX move_tasks_active ON queen.move_tasks (queue_id) WHERE due_at IS NOT NULL;
CREATE TRIGGER fence BEFORE INSERT OR UPDATE OR DELETE ON queen.move_tasks FOR EACH ROW EXECUTE FUNCTION queen.fence_row();
