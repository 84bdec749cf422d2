//! The settings of a queue that `configure` leaves unchanged, and the facts that can forbid a change of its kind.

use crate::ids::{QueueId, QueueName};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueSwitch {
    /// Pauses or resumes the queue. Pops from a paused queue return no messages.
    Paused(bool),
    /// Pauses or resumes the consumer group with this name. Only an existing group can be paused.
    GroupPaused(String, bool),
    /// How many seconds to keep the history of deliveries and acks. 0 disables the history.
    History(i32),
}

/// What decides whether a queue may become unordered.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct KindFacts {
    pub conflating_group: Option<String>,
    pub stream_query: Option<String>,
}

impl Store {
    pub async fn kind_facts(&self, queue: QueueName<&str>) -> StoreResult<KindFacts> {
        let sql = "SELECT min(g.name) FILTER (WHERE g.conflation) AS conflating_group, \
               (SELECT min(name) FROM queen.stream_queries WHERE tenant = $1 AND source_queue = $2) AS stream_query \
             FROM queen.queues q, LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = q.id OFFSET 0) g \
             WHERE q.tenant = $1 AND q.name = $2";
        sqlx::query_as(sql).bind(queue.tenant.0).bind(queue.name).fetch_one(&self.pool).timed("configure").await
    }

    /// Applies the setting. Returns `None` if the queue does not exist.
    pub async fn switch_queue(&self, queue: QueueName<&str>, switch: QueueSwitch) -> StoreResult<Option<QueueId>> {
        let update = |sql: &'static str| sqlx::query_scalar(sql).bind(queue.tenant.0).bind(queue.name);
        let query = match switch {
            QueueSwitch::Paused(is_paused) => update(
                "UPDATE queen.queues SET paused_at = CASE WHEN $3 THEN coalesce(paused_at, now()) END \
                 WHERE tenant = $1 AND name = $2 RETURNING id",
            )
            .bind(is_paused),
            QueueSwitch::GroupPaused(group, is_paused) => update(
                "UPDATE queen.queues q SET paused_groups = array_remove(paused_groups, $3) \
                   || CASE WHEN $4 THEN ARRAY[$3] END \
                 WHERE tenant = $1 AND name = $2 AND ($3 = ANY (paused_groups) \
                   OR (SELECT true FROM queen.consumer_groups WHERE queue_id = q.id AND name = $3)) RETURNING id",
            )
            .bind(group)
            .bind(is_paused),
            QueueSwitch::History(seconds) => update(
                "UPDATE queen.queues SET history_seconds = nullif($3, 0) WHERE tenant = $1 AND name = $2 RETURNING id",
            )
            .bind(seconds),
        };
        let id = query.fetch_optional(&self.pool).timed("configure").await?;
        Ok(id.map(QueueId))
    }
}
