//! Pauses and resumes one consumer group in one partition. Every statement that grants a lease reads the cursor's
//! `paused_until` from the row version that it locks, so no lease is granted after a pause has committed.

use std::time::Duration;

use crate::ids::{GroupId, PartitionId, QueueId, QueueName};
use crate::store::Store;
use crate::store::catalog::groups::SeedWait;
use crate::store::catalog::pauses::Pause;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partitions::PartitionKey;

const DURING: &str = "pausing a partition";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionSwitch {
    /// Pauses for at least this long, or until a resume.
    Pause(Option<Duration>),
    Resume,
}

/// What the names in a request refer to. An id is `None` if there is no such thing.
#[derive(Debug, sqlx::FromRow)]
pub struct PauseTarget {
    queue_id: Option<i32>,
    group_id: Option<i32>,
    partition_id: Option<i64>,
    /// Whether the queue has `groupExpirySeconds`.
    pub expires_groups: bool,
}

impl PauseTarget {
    /// A group that has neither popped nor a cursor in the partition is left out, because its position is still undecided.
    pub fn group(&self) -> Option<(QueueId, GroupId)> {
        self.queue_id.map(QueueId).zip(self.group_id.map(GroupId))
    }

    pub fn partition(&self) -> Option<PartitionId> {
        self.partition_id.map(PartitionId)
    }
}

const TARGET: &str = "SELECT q.id AS queue_id, p.id AS partition_id, (q.group_expiry_seconds > 0) IS TRUE AS expires_groups, CASE WHEN g.mode IS NOT NULL \
         OR (SELECT true FROM queen.cursor_by_key(p.id, g.id)) THEN g.id END AS group_id FROM (SELECT) one \
     LEFT JOIN LATERAL (SELECT id, group_expiry_seconds FROM queen.queues WHERE tenant = $1 AND name = $2 OFFSET 0) q ON true \
     LEFT JOIN LATERAL (SELECT id, mode FROM queen.consumer_groups WHERE queue_id = q.id AND name = $3 OFFSET 0) g ON true \
     LEFT JOIN LATERAL (SELECT id FROM queen.log_partitions WHERE queue_id = q.id AND name = $4 LIMIT 1) p ON true";

/// `$3` is true for a pause, which lasts `$4` seconds or else until a resume. A resume leaves an unpaused cursor alone,
/// because a write could abort an application's open ack.
///
/// An earlier pause can date from a clock that was ahead. The new one then counts from that time too, so that it keeps its
/// length when both are repaired (`store/clock/repair.rs`). A pause without an end replaces one that crashes have caused, so a retry
/// does not end it.
const SWITCH: &str = "WITH switched AS (UPDATE queen.log_consumers c SET (paused_until, pause_set_at) = ( \
       SELECT greatest(c.paused_until, ends_at), CASE WHEN c.paused_until >= ends_at AND $4 IS NOT NULL THEN c.pause_set_at ELSE set_at END \
       FROM greatest(clock_timestamp(), CASE WHEN isfinite(c.paused_until) THEN c.pause_set_at END) set_at, \
         coalesce(set_at + make_interval(secs => $4), 'infinity') ends_at WHERE $3) \
     WHERE c.partition_id = $1 AND c.group_id = $2 AND ($3 OR c.paused_until IS NOT NULL) \
       AND (SELECT NOT fenced OR queen.check_queue(queue_id) FROM queen.consumer_groups WHERE id = $2) RETURNING c) \
     SELECT w.is_paused, w.pause_ends_at FROM switched, queen.cursor_wait(c, true, statement_timestamp()) w";

/// A census skips a finished partition unless its row has been written. This runs after the pause has committed, because a
/// partition must not stay locked while an application holds the cursor.
const TOUCH: &str = "UPDATE queen.log_partitions SET last_offset = last_offset WHERE id = $1";

impl Store {
    pub async fn pause_target(&self, queue: QueueName<&str>, group: &str, partition: &str) -> StoreResult<PauseTarget> {
        let query = sqlx::query_as(TARGET).bind(queue.tenant.0).bind(queue.name).bind(group).bind(partition);
        query.fetch_one(&self.pool).timed(DURING).await
    }

    /// Creates a partition without messages, so that it can hold a pause. Returns `None` if the queue was deleted. The
    /// partition is listed as empty, so retention removes it if it is still unused after the pause.
    pub async fn create_empty_partition(&self, queue: QueueId, name: &str) -> StoreResult<Option<PartitionId>> {
        self.create_partitions(&[PartitionKey { queue, name: name.to_owned() }]).await?;
        let Some(partition) = self.find_partition(queue, name).await? else { return Ok(None) };
        let sql =
            "INSERT INTO queen.empty_partitions (partition_id, look_at) VALUES ($1, now()) ON CONFLICT DO NOTHING";
        sqlx::query(sql).bind(partition.0).execute(&self.pool).timed(DURING).await?;
        Ok(Some(partition))
    }

    /// Durably changes the pause, and returns the result. Returns `None` if a pause finds the group or the partition deleted.
    pub async fn switch_partition(
        &self,
        group: GroupId,
        partition: PartitionId,
        switch: PartitionSwitch,
    ) -> StoreResult<Option<Pause>> {
        let mut pause = self.switch_cursor(group, partition, switch).await?;
        if switch == PartitionSwitch::Resume {
            return Ok(Some(pause.unwrap_or_default()));
        }
        if pause.is_none() {
            self.seed_cursors(&[(group, partition)], SeedWait::Long).await?;
            pause = self.switch_cursor(group, partition, switch).await?;
        }
        // The pause holds either way, and the next full census finds it.
        if let Err(error) = sqlx::query(TOUCH).bind(partition.0).execute(&self.claims).timed(DURING).await {
            tracing::debug!(%error, "the statistics will show a pause late");
        }
        Ok(pause)
    }

    async fn switch_cursor(
        &self,
        group: GroupId,
        partition: PartitionId,
        switch: PartitionSwitch,
    ) -> StoreResult<Option<Pause>> {
        let seconds = match switch {
            PartitionSwitch::Pause(duration) => duration.map(|duration| duration.as_secs_f64()),
            PartitionSwitch::Resume => None,
        };
        // With an explicit commit, a statement that outlasts the broker's timeout behind an application's lock has no effect.
        let mut tx = self.pool.begin().timed(DURING).await?;
        let query = sqlx::query_as(SWITCH).bind(partition.0).bind(group.0).bind(switch != PartitionSwitch::Resume);
        let pause = query.bind(seconds).fetch_optional(&mut *tx).timed(DURING).await?;
        tx.commit().timed(DURING).await?;
        Ok(pause)
    }
}
