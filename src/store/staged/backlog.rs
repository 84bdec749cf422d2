//! Finds the messages that `queen.push` has committed and no broker has stored yet.
//!
//! The statements write `id + 0`, so that they enter the table by queue and never read the backlog of other queues.

use chrono::{DateTime, Utc};

use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partitions::PartitionKey;

const FINDING: &str = "looking for staged messages";

/// The staged messages of a tenant, of one of its queues, or of one partition of that queue.
#[derive(Clone, Copy, Debug)]
pub struct StagedScope<'a> {
    pub tenant: TenantId,
    pub queue: Option<&'a str>,
    pub partition: Option<&'a str>,
}

/// A partition, and the time up to which its staged messages count.
pub type StagedCutoff = (PartitionKey, Option<DateTime<Utc>>);

impl Store {
    /// Returns the highest id among all staged messages, or `None` if the scope has none with an id up to `id_max`.
    pub async fn last_staged_id(&self, scope: StagedScope<'_>, id_max: i64) -> StoreResult<Option<i64>> {
        sqlx::query_scalar(
            "SELECT (SELECT id FROM queen.staged_messages WHERE id > 0 ORDER BY id DESC LIMIT 1) WHERE CASE WHEN $2::text IS NULL \
               THEN (SELECT true FROM queen.staged_messages WHERE tenant = $1 AND id + 0 <= $4 LIMIT 1) \
               ELSE (SELECT true FROM queen.staged_messages WHERE tenant = $1 AND queue = $2 \
                 AND ($3::text IS NULL OR partition = $3) AND id + 0 <= $4 LIMIT 1) END",
        )
        .bind(scope.tenant.0)
        .bind(scope.queue)
        .bind(scope.partition)
        .bind(id_max)
        .fetch_optional(&self.pool)
        .timed(FINDING)
        .await
    }

    /// Like [`Store::last_staged_id`] for many queues, each with its own `id_max`.
    pub async fn last_staged_ids(&self, id_max: &[(QueueId, i64)]) -> StoreResult<Vec<(QueueId, i64)>> {
        let (queues, ids): (Vec<i32>, Vec<i64>) = id_max.iter().map(|(queue, id)| (queue.0, *id)).unzip();
        let rows: Vec<(i32, i64)> = sqlx::query_as(
            "SELECT u.queue_id, (SELECT id FROM queen.staged_messages WHERE id > 0 ORDER BY id DESC LIMIT 1) \
               FROM unnest($1::int[], $2::bigint[]) AS u (queue_id, id_max), \
               LATERAL (SELECT tenant, name FROM queen.queues WHERE id = u.queue_id OFFSET 0) q, \
               LATERAL (SELECT FROM queen.staged_messages WHERE tenant = q.tenant AND queue = q.name AND id + 0 <= u.id_max LIMIT 1) s",
        )
        .bind(queues)
        .bind(ids)
        .fetch_all(&self.pool)
        .timed(FINDING)
        .await?;
        Ok(rows.into_iter().map(|(queue, last)| (QueueId(queue), last)).collect())
    }

    /// Returns when the first message with this transaction id was staged, among `rows_max` staged messages of the
    /// partition. Also returns whether the search has reached that limit.
    pub async fn find_staged(
        &self,
        queue: QueueName<&str>,
        partition: &str,
        id: &str,
        rows_max: i64,
    ) -> StoreResult<(Option<DateTime<Utc>>, bool)> {
        let query = sqlx::query_as(
            "SELECT min(staged_at) FILTER (WHERE transaction_id = $4::text), count(*) = $5::bigint \
             FROM (SELECT staged_at, transaction_id FROM queen.staged_messages \
               WHERE tenant = $1 AND queue = $2 AND partition = $3 LIMIT $5) s",
        );
        let query = query.bind(queue.tenant.0).bind(queue.name).bind(partition).bind(id).bind(rows_max);
        query.fetch_one(&self.pool).timed(FINDING).await
    }

    /// Looks in each partition for a message that was staged by the given cutoff, or at any time. Where there is one, it
    /// returns the cutoff, which is by default the database's time.
    pub async fn staged_by(&self, cutoffs: &[&StagedCutoff]) -> StoreResult<Vec<Option<DateTime<Utc>>>> {
        let query = sqlx::query_scalar(
            "SELECT (SELECT coalesce(u.cutoff, clock_timestamp()) FROM (SELECT tenant, name FROM queen.queues WHERE id = u.queue_id OFFSET 0) q, \
                 LATERAL (SELECT FROM queen.staged_messages s WHERE s.tenant = q.tenant AND s.queue = q.name AND s.partition = u.partition \
                   AND queen.precedes(s.staged_at, u.cutoff) LIMIT 1) s) \
             FROM unnest($1::int[], $2::text[], $3::timestamptz[]) WITH ORDINALITY AS u (queue_id, partition, cutoff, nth) ORDER BY u.nth",
        )
        .bind(cutoffs.iter().map(|(key, _)| key.queue.0).collect::<Vec<_>>())
        .bind(cutoffs.iter().map(|(key, _)| key.name.as_str()).collect::<Vec<_>>())
        .bind(cutoffs.iter().map(|(_, cutoff)| *cutoff).collect::<Vec<_>>());
        query.fetch_all(&self.pool).timed(FINDING).await
    }

    pub async fn count_staged_messages(&self, queue: QueueName<&str>) -> StoreResult<i64> {
        let query = sqlx::query_scalar("SELECT count(*) FROM queen.staged_messages WHERE tenant = $1 AND queue = $2");
        query.bind(queue.tenant.0).bind(queue.name).fetch_one(&self.pool).timed(FINDING).await
    }
}
