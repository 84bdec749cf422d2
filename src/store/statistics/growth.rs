//! Estimates the sizes of queues between their measurements, and finds the queues whose storage is not bounded.

use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::partition_pages::descending_page;

/// Estimates the size of each changed queue in `$1` from up to 2,000 segments, which is exact for a small queue.
///
/// Unless there is little to read, a queue is sampled only when a good part of its messages are new, so that the cost
/// stays proportional to the pushes. `bytes_evicted = -1` keeps an estimate due for a full measurement.
const SAMPLE_SIZES: &str = concat!(
    "WITH sampled AS MATERIALIZED ( \
       SELECT s.queue_id, m.*, (s.appended - s.evicted)::float8 / m.messages AS scale FROM ( \
         SELECT * FROM queen.stats WHERE queue_id = ANY ($1::int[]) AND appended > evicted \
           AND (bytes_appended <> appended OR bytes_evicted <> evicted) \
           AND (segments * cardinality($1) < 2000 OR (appended - bytes_appended) * CASE WHEN segments < 2000 THEN 4 ELSE 2 END >= appended - evicted) \
         FOR UPDATE SKIP LOCKED) s, \
       LATERAL (SELECT count(*) AS segments, sum(message_count) AS messages, sum(bytes) AS bytes FROM (SELECT g.* FROM ",
    descending_page!("s.queue_id", "NULL::text", "2000", "$2"),
    ", LATERAL (SELECT message_count, octet_length(frames) AS bytes FROM queen.log_segments \
           WHERE partition_id = p.id AND base_offset >= p.log_start ORDER BY base_offset DESC LIMIT 2000) g LIMIT 2000) g) m \
       WHERE m.messages > 0) \
     UPDATE queen.stats s SET segments = m.segments * m.scale, retained_bytes = m.bytes * m.scale, \
       segment_messages = s.appended - s.evicted, bytes_evicted = CASE WHEN m.scale = 1 THEN s.evicted ELSE -1 END, \
       bytes_appended = s.appended \
     FROM sampled m WHERE s.queue_id = ANY (ARRAY[m.queue_id])"
);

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
        let query = sqlx::query(SAMPLE_SIZES).bind(queues).bind(self.has_old_versions());
        query.execute(&self.claims).timed("summing sizes").await.map(drop)
    }

    /// Lists the growing queues of all tenants, fastest first.
    pub async fn growing_queues(&self) -> StoreResult<Vec<GrowingQueue>> {
        sqlx::query_as(GROWING).fetch_all(&self.pool).timed("watched queues").await
    }
}
