//! Per-minute history of consumer groups: their deliveries and acks, and samples of their lag.

use chrono::{DateTime, Utc};
use serde::Serialize;

use crate::store::Store;
use crate::store::catalog::positions::positions;
use crate::store::error::{StoreResult, Timed};

/// Per-minute statistics of consumer groups are kept for at most this many days. The console shows nothing older.
pub(super) const GROUP_HISTORY_DAYS: i32 = 7;
/// Backlog history is recorded for at most this many queues at a time: those with the largest backlogs.
const SAMPLED_QUEUES_MAX: i64 = 500;
/// One sample of the consumer groups' lag reads at most this many cursors. The smallest queues are read first.
const SAMPLED_POSITIONS_MAX: i64 = 100_000;
/// Each consumer group counts as this many extra cursors against [`SAMPLED_POSITIONS_MAX`]. This bounds the number of
/// rows written when there are many groups with few partitions.
const POSITIONS_PER_GROUP: i64 = 50;

/// Adds to the per-minute counters of groups. `$1` is a JSON object that gives the minute, and `$2` is a JSON array of
/// [`GroupMinute`].
pub(super) const ADD_GROUPS: &str = "INSERT INTO queen.group_minutes AS m \
     SELECT * FROM jsonb_populate_recordset(jsonb_populate_record(NULL::queen.group_minutes, $1), $2) \
     ON CONFLICT (bucket, group_id) DO UPDATE SET pop_messages = m.pop_messages + excluded.pop_messages, \
       ack_success = m.ack_success + excluded.ack_success, ack_failed = m.ack_failed + excluded.ack_failed";

/// Writes the current backlog of queues and groups to `queen.lag_minutes`. For a queue with a single group, the backlog
/// in `queen.stats` is reused, so only queues with several groups need their cursors read.
const SAMPLE_LAGS: &str = concat!(
    "WITH behind AS MATERIALIZED (SELECT s.*, row_number() OVER (ORDER BY s.pending DESC) AS nth \
       FROM (SELECT queue_id, pending, partitions FROM queen.stats WHERE pending > 0 ORDER BY pending DESC LIMIT $2 + 1) s), \
     sized AS MATERIALIZED (SELECT b.queue_id, b.pending, g.only_group, g.groups * (b.partitions + $4) AS positions \
       FROM behind b CROSS JOIN LATERAL (SELECT count(*) AS groups, \
           CASE WHEN count(*) = 1 AND bool_and(g.mode IS NOT NULL) THEN min(g.id) END AS only_group \
         FROM (SELECT * FROM queen.consumer_groups g WHERE g.queue_id = ANY (ARRAY[b.queue_id]) \
           ORDER BY g.queue_id, g.name LIMIT $3) g) g \
       WHERE b.nth <= $2), \
     scanned AS MATERIALIZED (SELECT queue_id \
       FROM (SELECT queue_id, sum(positions) OVER (ORDER BY positions, queue_id) AS total \
         FROM sized WHERE only_group IS NULL AND positions > 0) x WHERE total <= $3) \
     INSERT INTO queen.lag_minutes AS m (bucket, queue_id, group_id, lag) SELECT $1, x.* FROM ( \
       SELECT 0, 0, coalesce((SELECT pending FROM behind WHERE nth > $2), 0) \
       UNION ALL SELECT queue_id, 0, pending FROM sized \
       UNION ALL SELECT queue_id, only_group, pending FROM sized WHERE only_group IS NOT NULL \
       UNION ALL SELECT s.queue_id, l.* FROM scanned s CROSS JOIN LATERAL ( \
         SELECT c.group_id, sum(greatest(p.last_offset - greatest(c.committed, c.net_position, p.log_start - 1), 0))::bigint \
         FROM queen.log_partitions p CROSS JOIN LATERAL ",
    positions!(),
    " c WHERE p.queue_id = ANY (ARRAY[s.queue_id]) GROUP BY 1) l) x \
     ON CONFLICT (bucket, queue_id, group_id) DO UPDATE SET lag = excluded.lag WHERE m.lag < excluded.lag"
);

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
            .bind(SAMPLED_POSITIONS_MAX)
            .bind(POSITIONS_PER_GROUP)
            .execute(&self.pool)
            .timed("saving minutes")
            .await
            .map(drop)
    }
}
