//! Lets one broker recompute the statistics of a queue that changes on several.

use std::time::Duration;

use uuid::Uuid;

use crate::ids::QueueId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

impl Store {
    /// Takes or renews the right to recompute each queue, which last changed at least the given time ago. A right lasts for
    /// `length`. Returns the queues that are left to other brokers, each with whether its snapshot is newer than the change.
    pub async fn share_statistics(
        &self,
        broker: Uuid,
        changed: &[(QueueId, Duration)],
        length: Duration,
    ) -> StoreResult<Vec<(QueueId, bool)>> {
        let rows: Vec<(i32, bool)> = sqlx::query_as(
            "WITH asked AS MATERIALIZED ( \
               SELECT s.* FROM unnest($2::int[], $3::float8[]) AS u (id, age), LATERAL ( \
                 SELECT queue_id, computed_at BETWEEN now() - make_interval(secs => u.age) AND now() AS is_current, \
                   (summed_by <> $1 AND summing_at BETWEEN now() - make_interval(secs => $4) AND clock_timestamp()) IS TRUE AS is_taken \
                 FROM queen.stats WHERE queue_id = u.id FOR NO KEY UPDATE SKIP LOCKED) s), \
             taken AS ( \
               UPDATE queen.stats SET summed_by = $1, summing_at = now() \
               WHERE queue_id = ANY (ARRAY (SELECT queue_id FROM asked WHERE NOT is_current AND NOT is_taken))) \
             SELECT queue_id, is_current FROM asked WHERE is_current OR is_taken",
        )
        .bind(broker)
        .bind(changed.iter().map(|(queue, _)| queue.0).collect::<Vec<_>>())
        .bind(changed.iter().map(|(_, age)| age.as_secs_f64()).collect::<Vec<_>>())
        .bind(length.as_secs_f64())
        .fetch_all(&self.claims)
        .timed("taking a turn")
        .await?;
        Ok(rows.into_iter().map(|(queue, is_current)| (QueueId(queue), is_current)).collect())
    }
}
