//! Per-minute history of consumer groups: their deliveries and acks, and samples of their lag.

use chrono::{DateTime, Utc};
use serde::Serialize;

use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

/// Per-minute statistics of consumer groups are kept for at most this many days. The console shows nothing older.
pub(super) const GROUP_HISTORY_DAYS: i32 = 7;
/// Backlog history is recorded for at most this many queues at a time: those with the largest backlogs.
const SAMPLED_QUEUES_MAX: i64 = 500;
/// One sample records the lag of at most this many groups, and of a tenth as many of one queue.
const SAMPLED_GROUPS_MAX: i64 = 5_000;

/// Adds to the per-minute counters of groups. `$1` is a JSON object that gives the minute, and `$2` is a JSON array of
/// [`GroupMinute`].
pub(super) const ADD_GROUPS: &str = "INSERT INTO queen.group_minutes AS m \
     SELECT * FROM jsonb_populate_recordset(jsonb_populate_record(NULL::queen.group_minutes, $1), $2) \
     ON CONFLICT (bucket, group_id) DO UPDATE SET pop_messages = m.pop_messages + excluded.pop_messages, \
       ack_success = m.ack_success + excluded.ack_success, ack_failed = m.ack_failed + excluded.ack_failed";

/// Copies the stored backlog of queues and groups to `queen.lag_minutes`.
const SAMPLE_LAGS: &str = "WITH behind AS MATERIALIZED (SELECT s.*, row_number() OVER (ORDER BY s.pending DESC) AS nth \
       FROM (SELECT queue_id, pending FROM queen.stats WHERE pending > 0 ORDER BY pending DESC LIMIT $2 + 1) s) \
     INSERT INTO queen.lag_minutes AS m (bucket, queue_id, group_id, lag) SELECT $1, x.* FROM ( \
       SELECT 0, 0, coalesce((SELECT pending FROM behind WHERE nth > $2), 0) \
       UNION ALL SELECT queue_id, 0, pending FROM behind WHERE nth <= $2 \
       UNION ALL (SELECT b.queue_id, g.id, s.lag FROM behind b, \
         LATERAL (SELECT id FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[b.queue_id]) \
           ORDER BY g.queue_id, g.name LIMIT $3::bigint / 10) g, \
         LATERAL (SELECT lag FROM queen.group_stats WHERE group_id = g.id OFFSET 0) s WHERE b.nth <= $2 LIMIT $3)) x \
     ON CONFLICT (bucket, queue_id, group_id) DO UPDATE SET lag = excluded.lag WHERE m.lag < excluded.lag";

/// One consumer group's activity on one broker in one minute. The group id 0 stands for the sum of all groups that are
/// not tracked individually.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct GroupMinute {
    pub group_id: i32,
    pub pop_messages: i64,
    pub ack_success: i64,
    pub ack_failed: i64,
}

impl Store {
    /// Records the current backlog of queues and the lag of their groups. A minute with several samples keeps the
    /// highest values.
    pub async fn sample_lags(&self, bucket: DateTime<Utc>) -> StoreResult<()> {
        sqlx::query(SAMPLE_LAGS)
            .bind(bucket)
            .bind(SAMPLED_QUEUES_MAX)
            .bind(SAMPLED_GROUPS_MAX)
            .execute(&self.pool)
            .timed("saving minutes")
            .await
            .map(drop)
    }
}
