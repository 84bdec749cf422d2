//! What an operator switches on a queue, beside its options: `configure` leaves it alone.

use crate::ids::{QueueId, QueueName};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueSwitch {
    /// Whether pops get nothing.
    Paused(bool),
    /// For how many seconds deliveries and acks are remembered; 0: not at all.
    History(i32),
}

impl Store {
    /// Turns the switch; `None`: there is no such queue.
    pub async fn switch_queue(&self, queue: QueueName<&str>, switch: QueueSwitch) -> StoreResult<Option<QueueId>> {
        let query = match switch {
            QueueSwitch::Paused(is_paused) => sqlx::query_scalar(
                "UPDATE queen.queues SET paused_at = CASE WHEN $1 THEN coalesce(paused_at, now()) END \
                 WHERE tenant = $2 AND name = $3 RETURNING id",
            )
            .bind(is_paused),
            QueueSwitch::History(seconds) => sqlx::query_scalar(
                "UPDATE queen.queues SET history_seconds = nullif($1, 0) WHERE tenant = $2 AND name = $3 RETURNING id",
            )
            .bind(seconds),
        };
        let id = query.bind(queue.tenant.0).bind(queue.name).fetch_optional(&self.pool).timed("configure").await?;
        Ok(id.map(QueueId))
    }
}
