//! Stores SQS's redrive tasks, which move a queue's messages to other queues, in the table `move_tasks`.

use std::time::Duration;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::ids::{QueueId, TenantId};
use crate::store::Store;
use crate::store::catalog::queues::QueueRow;
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "move tasks";

#[derive(Clone, Copy, Debug, PartialEq, Eq, sqlx::Type, strum::IntoStaticStr)]
#[sqlx(type_name = "text", rename_all = "lowercase")]
pub enum TaskState {
    Running,
    /// The task was cancelled, but a step may still be running.
    Cancelling,
    Cancelled,
    Completed,
    Failed,
}

#[derive(Clone, Debug, sqlx::FromRow)]
pub struct RedriveTask {
    pub id: Uuid,
    #[sqlx(try_from = "i32")]
    pub queue_id: QueueId,
    /// `None` returns each message to the queue from which it came.
    pub destination: Option<String>,
    pub per_second: Option<i32>,
    pub state: TaskState,
    /// The number of messages when the task started. It moves no more, so that it ends even if they keep coming back.
    pub total: i64,
    pub moved: i64,
    pub error: Option<String>,
    pub holder: Option<Uuid>,
    pub created_at: DateTime<Utc>,
}

/// The columns of [`RedriveTask`].
macro_rules! columns {
    () => {
        " id, queue_id, destination, per_second, state, total, moved, error, holder, created_at "
    };
}

impl Store {
    /// Returns the new task's id, or `None` if the queue has an unfinished task. A queue keeps its ten newest tasks.
    /// They are ordered by creation time, so that time increases even if the clock steps back.
    pub async fn create_redrive_task(
        &self,
        source: &QueueRow,
        destination: Option<&str>,
        per_second: Option<i32>,
        total: i64,
    ) -> StoreResult<Option<Uuid>> {
        let sql = "WITH old AS (DELETE FROM queen.move_tasks WHERE id = ANY (ARRAY (SELECT id FROM queen.move_tasks \
               WHERE tenant = $2 AND queue_id = $3 AND due_at IS NULL ORDER BY created_at DESC OFFSET 9))) \
             INSERT INTO queen.move_tasks (id, tenant, queue_id, destination, per_second, total, created_at) \
             VALUES ($1, $2, $3, $4, $5, $6, (SELECT greatest(now(), max(created_at) + interval '1 microsecond') \
               FROM queen.move_tasks WHERE tenant = $2 AND queue_id = $3)) ON CONFLICT DO NOTHING RETURNING id";
        let query = sqlx::query_scalar(sql).bind(Uuid::now_v7()).bind(source.tenant.0).bind(source.id.0);
        query.bind(destination).bind(per_second).bind(total).fetch_optional(&self.pool).timed(DURING).await
    }

    /// Lists a queue's tasks, newest first.
    pub async fn redrive_tasks(&self, source: &QueueRow, limit: i64) -> StoreResult<Vec<RedriveTask>> {
        let sql = concat!(
            "SELECT",
            columns!(),
            "FROM queen.move_tasks WHERE tenant = $1 AND queue_id = $2 ORDER BY created_at DESC LIMIT $3"
        );
        let query = sqlx::query_as(sql).bind(source.tenant.0).bind(source.id.0).bind(limit);
        query.fetch_all(&self.pool).timed(DURING).await
    }

    /// Cancels a task if it is still running, and returns how many messages it has moved.
    pub async fn cancel_redrive_task(&self, tenant: TenantId, id: Uuid) -> StoreResult<Option<i64>> {
        let sql = "UPDATE queen.move_tasks SET state = CASE state WHEN 'running' THEN 'cancelling' ELSE state END \
             WHERE id = $2 AND (tenant = $1) IS TRUE RETURNING moved";
        sqlx::query_scalar(sql).bind(tenant.0).bind(id).fetch_optional(&self.pool).timed(DURING).await
    }

    /// Takes the task that has been due longest. Other brokers cannot take it until `length` has passed.
    pub async fn take_redrive_task(&self, length: Duration) -> StoreResult<Option<RedriveTask>> {
        let sql = concat!(
            "UPDATE queen.move_tasks SET holder = $2, due_at = now() + make_interval(secs => $1) \
             WHERE id = (SELECT id FROM queen.move_tasks WHERE due_at <= now() \
               AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) \
             ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING",
            columns!()
        );
        let query = sqlx::query_as(sql).bind(length.as_secs_f64()).bind(Uuid::new_v4());
        query.fetch_optional(&self.pool).timed(DURING).await
    }

    /// Saves the result of a step, unless another broker has taken the task over. The next step is due after `delay`.
    pub async fn save_redrive_task(&self, task: &RedriveTask, delay: Duration) -> StoreResult<()> {
        let sql = "UPDATE queen.move_tasks SET state = CASE state WHEN 'cancelling' THEN 'cancelled' ELSE $3 END, \
               due_at = CASE WHEN state = 'running' AND $3 = 'running' THEN now() + make_interval(secs => $6) END, \
               moved = $4, error = CASE WHEN state = 'running' THEN $5 END, holder = NULL WHERE id = $1 AND holder = $2";
        let query = sqlx::query(sql).bind(task.id).bind(task.holder).bind(task.state).bind(task.moved);
        query.bind(&task.error).bind(delay.as_secs_f64()).execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Deletes up to `rows_max` finished tasks that started more than a week ago, and returns how many it deleted.
    pub async fn purge_redrive_tasks(&self, rows_max: i64) -> StoreResult<u64> {
        let sql = "DELETE FROM queen.move_tasks WHERE id = ANY (ARRAY ( \
               SELECT id FROM queen.move_tasks WHERE due_at IS NULL AND created_at < now() - interval '7 days' \
                 AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) LIMIT $1 FOR UPDATE SKIP LOCKED))";
        Ok(sqlx::query(sql).bind(rows_max).execute(&self.pool).timed(DURING).await?.rows_affected())
    }
}
