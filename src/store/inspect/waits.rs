//! Finds out why messages wait although their group has consumers: for the end of a pause, for their partition's limit,
//! or for a queue with a higher priority.

use std::collections::HashMap;

use crate::ids::PartitionId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

const POSITIONS: &str = "SELECT g.id AS group_id, queen.is_at_limit(q, p.id, g.id, c.running, c.rate_at) AS is_full, \
       w.is_paused AS is_partition_paused, (q.paused_at IS NOT NULL OR u.name = ANY (q.paused_groups)) IS TRUE AS is_paused, \
       EXISTS (SELECT FROM queen.label_pops(q, g.name)) AS pops_by_label \
     FROM unnest($1::bigint[], $2::text[]) WITH ORDINALITY AS u (partition_id, name, nth) \
     LEFT JOIN queen.partition_by_id(u.partition_id) p ON true \
     LEFT JOIN LATERAL (SELECT * FROM queen.queues WHERE id = p.queue_id OFFSET 0) q ON true \
     LEFT JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE queue_id = p.queue_id AND name = u.name OFFSET 0) g ON true \
     LEFT JOIN LATERAL (SELECT * FROM queen.cursor_by_key(p.id, g.id)) c ON true \
     CROSS JOIN queen.cursor_wait(c, q.ordered, statement_timestamp()) w ORDER BY u.nth";

/// Why a message waits as designed.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum WaitCause {
    /// It has the header `queen-wait`, and earlier messages of its partition are unfinished.
    EarlierJobs,
    /// Its queue or its group is paused.
    Pause,
    /// Its group is paused in its partition.
    #[strum(serialize = "paused")]
    PartitionPause,
    PartitionLimit,
    /// Its group is busy with the queue of this name.
    HigherPriority(String),
}

#[derive(sqlx::FromRow)]
struct PositionRow {
    group_id: Option<i32>,
    is_full: bool,
    is_paused: bool,
    is_partition_paused: bool,
    pops_by_label: bool,
}

impl Store {
    /// Returns for each partition and group what holds back the messages that are due there.
    pub async fn wait_causes(&self, positions: &[(PartitionId, &str)]) -> StoreResult<Vec<Option<WaitCause>>> {
        if positions.is_empty() {
            return Ok(Vec::new());
        }
        let (partitions, groups): (Vec<i64>, Vec<&str>) = positions.iter().map(|(id, group)| (id.0, *group)).unzip();
        let query = sqlx::query_as(POSITIONS).bind(partitions).bind(groups);
        let rows: Vec<PositionRow> = query.fetch_all(&self.pool).timed("reading cursors").await?;
        let by_label = rows.iter().filter(|row| row.pops_by_label).filter_map(|row| row.group_id);
        let higher = self.higher_queues(by_label.collect()).await?;
        let cause = |row: &PositionRow| match row.is_full {
            _ if row.is_paused => Some(WaitCause::Pause),
            _ if row.is_partition_paused => Some(WaitCause::PartitionPause),
            true => Some(WaitCause::PartitionLimit),
            false => higher.get(&row.group_id?).cloned().map(WaitCause::HigherPriority),
        };
        Ok(rows.iter().map(cause).collect())
    }

    /// Maps the id of a group to the queue that its pops by namespace or task serve first, if there is one.
    pub(super) async fn higher_queues(&self, groups: Vec<i32>) -> StoreResult<HashMap<i32, String>> {
        if groups.is_empty() {
            return Ok(HashMap::new());
        }
        let query = sqlx::query_as(sql_file!("higher_queues")).bind(groups);
        let rows: Vec<(i32, String)> = query.fetch_all(&self.pool).timed("listing groups").await?;
        Ok(rows.into_iter().collect())
    }
}
