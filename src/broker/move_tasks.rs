//! Runs the background tasks that move a queue's messages to other queues.
//!
//! Progress is stored in PostgreSQL, so any broker can run a task's next step. Each message moves atomically, so a step
//! that is interrupted or runs twice only makes the count of moved messages too low.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Broker;
use crate::broker::catalog::queues::Queue;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::ids::TenantId;
pub use crate::store::admin::move_tasks::{MoveTask, TaskState};

const STEP_MESSAGES: i64 = 100;
/// If a broker does not finish a step within this time, any broker may continue the task.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest delay between two steps of a task, whether for its rate limit or after a transient error.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The polling interval while a task that this broker worked on may be between two steps.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// The polling interval for tasks that other brokers have abandoned.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

impl Broker {
    /// Starts a task that moves as many messages as are visible now. Returns `None` if the queue has an unfinished task.
    pub async fn start_move_task(
        &self,
        source: &Queue,
        destination: Option<&str>,
        per_second: Option<i32>,
    ) -> BrokerResult<Option<Uuid>> {
        let total = self.count_messages(source).await?.visible;
        let id = self.store.create_move_task(source, destination, per_second, total).await?;
        self.move_task_created.notify_one();
        Ok(id)
    }

    pub async fn move_tasks(&self, source: &Queue, limit: i64) -> BrokerResult<Vec<MoveTask>> {
        Ok(self.store.move_tasks(source, limit).await?)
    }

    /// Returns how many messages the task has moved, or `None` if it is unknown. A running step still completes.
    pub async fn cancel_move_task(&self, tenant: TenantId, id: Uuid) -> BrokerResult<Option<i64>> {
        Ok(self.store.cancel_move_task(tenant, id).await?)
    }

    pub(super) async fn run_move_tasks(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut busy_until = Instant::now();
        while let Some(stepped) = stop.run_until_cancelled(self.step_move_task()).await {
            let warn = |error: &BrokerError| tracing::warn!(%error, "a step of a move task failed and will be retried");
            if stepped.inspect_err(warn).unwrap_or(false) {
                busy_until = Instant::now() + 2 * DELAY_MAX;
                continue;
            }
            let interval = if Instant::now() < busy_until { BUSY_INTERVAL } else { IDLE_INTERVAL };
            stop.run_until_cancelled(tokio::time::timeout(interval, self.move_task_created.notified())).await;
        }
        Ok(())
    }

    /// Runs one step of one task, and returns whether a task was due.
    async fn step_move_task(&self) -> BrokerResult<bool> {
        let Some(mut task) = self.store.take_move_task(STEP_TIMEOUT).await? else { return Ok(false) };
        let mut delay = Duration::ZERO;
        match self.move_next_messages(&task).await {
            Ok(moved) => {
                task.moved = task.moved.saturating_add_unsigned(moved);
                if moved == 0 || task.moved >= task.total {
                    task.state = TaskState::Completed;
                } else if let Some(rate) = task.per_second {
                    delay = Duration::from_secs(moved) / rate.unsigned_abs().max(1);
                }
            }
            Err(BrokerError::Invalid(why) | BrokerError::Failed(why)) => {
                (task.state, task.error) = (TaskState::Failed, Some(why));
            }
            Err(error) => {
                tracing::debug!(%error, "a move task must wait");
                delay = DELAY_MAX;
            }
        }
        self.store.save_move_task(&task, delay).await?;
        Ok(true)
    }

    async fn move_next_messages(&self, task: &MoveTask) -> BrokerResult<u64> {
        let count = task.per_second.map_or(STEP_MESSAGES, i64::from).min(STEP_MESSAGES).min(task.total - task.moved);
        if task.state != TaskState::Running || count <= 0 {
            return Ok(0);
        }
        let source = self.queues.find_by_id(task.queue_id).await?;
        let source = source.ok_or_else(|| BrokerError::Invalid("the source queue was deleted".to_owned()))?;
        let in_order = source.profile.0.as_ref().is_some_and(|profile| profile.fifo);
        self.move_messages(&source, in_order, task.destination.as_deref(), count).await
    }
}
