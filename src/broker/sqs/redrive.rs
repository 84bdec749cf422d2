//! Runs redrive tasks (SQS's `StartMessageMoveTask`), which move a dead-letter queue's messages to other queues.
//!
//! Progress is stored in PostgreSQL, so any broker can run a task's next step. Each message moves atomically, so a step
//! that is interrupted or runs twice only makes the count of moved messages too low.

use std::sync::Arc;
use std::time::{Duration, Instant};

use indexmap::IndexMap;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::messages::Messages;
use super::receipts::{Forwarding, Leased, Receipts};
use super::receiving::{forwarding_target, leased};
use crate::broker::ack::unordered::Unordered;
use crate::broker::activity::counters::Activity;
use crate::broker::admin::maintenance::{Maintenance, Mode};
use crate::broker::admission::Admission;
use crate::broker::catalog::queues::{Queue, QueueDirectory};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::pop::{PopCall, PopPath, PopRequest, ReceiveRules};
use crate::broker::push::PushItem;
use crate::ids::{QUEUE_MODE_GROUP, TenantId};
use crate::store::Store;
pub use crate::store::admin::redrive::{RedriveTask, TaskState};
use crate::store::unordered::leases::Unacked;

const STEP_MESSAGES: i64 = 100;
/// How long messages stay hidden if the broker dies while it moves them.
const MOVE_LEASE_SECONDS: u32 = 10;
/// If a broker does not finish a step within this time, any broker may continue the task.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest delay between two steps of a task, whether for its rate limit or after a transient error.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The polling interval while a task that this broker worked on may be between two steps.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// The polling interval for tasks that other brokers have abandoned.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Starts, lists, cancels and runs the redrive tasks of all queues.
#[derive(Debug)]
pub struct RedriveTasks {
    pub(super) store: Store,
    pub(super) queues: QueueDirectory,
    pub(super) maintenance: Maintenance,
    pub(super) admission: Admission,
    pub(super) pop: PopPath,
    pub(super) unordered: Unordered,
    pub(super) messages: Messages,
    pub(super) receipts: Receipts,
    pub(super) activity: Arc<Activity>,
    /// Wakes the background loop when this broker has created a task.
    pub(super) created: Notify,
}

impl RedriveTasks {
    /// Starts a task that moves as many messages as are visible now. Returns `None` if the queue has an unfinished
    /// task.
    pub async fn start(
        &self,
        source: &Queue,
        destination: Option<&str>,
        per_second: Option<i32>,
    ) -> BrokerResult<Option<Uuid>> {
        let total = self.messages.count_visible_now(source).await?;
        let id = self.store.create_redrive_task(source, destination, per_second, total).await?;
        self.created.notify_one();
        Ok(id)
    }

    pub async fn list(&self, source: &Queue, limit: i64) -> BrokerResult<Vec<RedriveTask>> {
        Ok(self.store.redrive_tasks(source, limit).await?)
    }

    /// Returns how many messages the task has moved, or `None` if it is unknown. A running step still completes.
    pub async fn cancel(&self, tenant: TenantId, id: Uuid) -> BrokerResult<Option<i64>> {
        Ok(self.store.cancel_redrive_task(tenant, id).await?)
    }

    pub(in crate::broker) async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let mut busy_until = Instant::now();
        while let Some(stepped) = stop.run_until_cancelled(self.step()).await {
            let warn = |error: &BrokerError| tracing::warn!(%error, "a step of a move task failed and will be retried");
            if stepped.inspect_err(warn).unwrap_or(false) {
                busy_until = Instant::now() + 2 * DELAY_MAX;
                continue;
            }
            let interval = if Instant::now() < busy_until { BUSY_INTERVAL } else { IDLE_INTERVAL };
            stop.run_until_cancelled(tokio::time::timeout(interval, self.created.notified())).await;
        }
        Ok(())
    }

    /// Runs one step of one task, and returns whether a task was due.
    async fn step(&self) -> BrokerResult<bool> {
        let Some(mut task) = self.store.take_redrive_task(STEP_TIMEOUT).await? else { return Ok(false) };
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
        self.store.save_redrive_task(&task, delay).await?;
        Ok(true)
    }

    async fn move_next_messages(&self, task: &RedriveTask) -> BrokerResult<u64> {
        let count = task.per_second.map_or(STEP_MESSAGES, i64::from).min(STEP_MESSAGES).min(task.total - task.moved);
        if task.state != TaskState::Running || count <= 0 {
            return Ok(0);
        }
        let source = self.queues.find_by_id(task.queue_id).await?;
        let source = source.ok_or_else(|| BrokerError::Invalid("the source queue was deleted".to_owned()))?;
        let in_order = source.profile.0.as_ref().is_some_and(|profile| profile.fifo);
        self.move_messages(&source, in_order, task.destination.as_deref(), count).await
    }

    /// Moves up to `count` visible messages to `destination`, or else to the queues from which they were redriven.
    /// Returns their number, which is 0 only if no message was visible.
    async fn move_messages(
        &self,
        source: &Queue,
        in_order: bool,
        destination: Option<&str>,
        count: i64,
    ) -> BrokerResult<u64> {
        if source.is_paused_for(QUEUE_MODE_GROUP)
            || self.maintenance.is_on(Mode::Push)
            || self.maintenance.is_on(Mode::Pop)
        {
            return Err(BrokerError::overloaded("delivery is paused", 1));
        }
        let rules = ReceiveRules { in_order, visibility_seconds: MOVE_LEASE_SECONDS, redrives: false };
        let name = source.qualified_name().to_owned();
        let mut call = PopCall::new(PopRequest::receive(name, rules, count, Duration::ZERO, None));
        // Dropping the delivery releases the messages that were not moved.
        let Some(delivery) = self.pop.pop(&mut call).await?.and_then(|popped| popped.delivery) else {
            // Visible messages can wait for a delivery limit, or behind a hidden message of their FIFO group.
            let must_wait =
                self.messages.count(source).await?.visible > 0 || self.messages.count_visible_now(source).await? > 0;
            return if must_wait { Err(BrokerError::overloaded("the messages are held back", 1)) } else { Ok(0) };
        };
        let mut by_target: IndexMap<Option<String>, Vec<Leased<'_>>> = IndexMap::new();
        for message in leased(&delivery.delivered) {
            by_target
                .entry(destination.map(str::to_owned).or_else(|| message.received().source))
                .or_default()
                .push(message);
        }
        let (mut moved, mut obstacle) = (0, BrokerError::overloaded("the queues changed during the move", 1));
        for (target, messages) in by_target {
            let Some(target) = target else {
                obstacle = BrokerError::Invalid("a message was not redriven, so it has no source queue".to_owned());
                continue;
            };
            let Some(queue) = forwarding_target(&self.queues, source, &target).await? else {
                obstacle = BrokerError::Invalid(format!("the destination queue {target:?} does not exist"));
                continue;
            };
            // The originals stay stored, so the copies count as new messages.
            let copies: Vec<PushItem<'_>> = messages.iter().map(|message| copy_in(&queue, message)).collect();
            if let Err(refusal) = self.admission.admit_copies(queue.tenant, &copies) {
                obstacle = refusal;
                continue;
            }
            let forwarded =
                self.receipts.forward(&messages, &queue, Forwarding::AsNew, &delivery.held, &self.activity).await?;
            if forwarded == 0 {
                self.queues.forget(queue.qualified_name());
            }
            moved += forwarded;
            self.pop.deliverer.skipping.wake();
        }
        // The next step must see what this one has left.
        let leases: Vec<_> = delivery.lease.into_iter().map(|lease| (lease, None)).collect();
        self.unordered.release(&leases, Unacked::Undelivered).await?;
        delivery.leases.sent();
        if moved == 0 { Err(obstacle) } else { Ok(moved) }
    }
}

fn copy_in<'a>(queue: &'a Queue, Leased { range, frame, .. }: &'a Leased<'_>) -> PushItem<'a> {
    let (payload, headers) = (frame.payload, frame.headers);
    PushItem { queue: &queue.name, partition: &range.name, transaction_id: None, trace_id: None, payload, headers }
}
