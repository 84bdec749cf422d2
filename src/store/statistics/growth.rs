//! Estimates the sizes of queues between their measurements, and finds the queues whose storage is not bounded.

use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// A queue is reported once it stores a mebibyte and grows by as much per day, so that a first experiment is not.
const GROWING: &str = "SELECT q.tenant, q.name, s.retained_bytes AS bytes, g.bytes_per_day FROM queen.stats s, \
       LATERAL (SELECT * FROM queen.queues WHERE id = s.queue_id OFFSET 0) q, \
       LATERAL (SELECT least(s.recent_messages / greatest(s.recent_seconds, 60) * 86400 \
         * s.retained_bytes / greatest(s.segment_messages, 1), 1e18)::bigint AS bytes_per_day) g \
     WHERE s.retained_bytes >= 1048576 AND g.bytes_per_day >= 1048576 AND s.last_write_at > now() - interval '25 hours' \
       AND NOT q.fenced AND q.max_wait_time_seconds <= 0 \
       AND NOT (q.retention_enabled AND greatest(q.retention_seconds, q.completed_retention_seconds) > 0) \
     ORDER BY g.bytes_per_day DESC, q.name LIMIT 1000";

/// A queue that receives messages and has no retention.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct GrowingQueue {
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub name: String,
    pub bytes: i64,
    pub bytes_per_day: i64,
}

impl Store {
    pub(super) async fn sample_sizes(&self, queues: Vec<i32>) -> StoreResult<()> {
        let query = sqlx::query(sql_file!("sample_sizes")).bind(queues).bind(self.has_old_versions());
        query.execute(&self.claims).timed("summing sizes").await.map(drop)
    }

    /// Lists the growing queues of all tenants, fastest first.
    pub async fn growing_queues(&self) -> StoreResult<Vec<GrowingQueue>> {
        sqlx::query_as(GROWING).fetch_all(&self.pool).timed("watched queues").await
    }
}
