//! Stores what each broker knows about the consumers of each group, and sums it over the live brokers.

use std::collections::BTreeMap;

use uuid::Uuid;

use crate::ids::{GroupId, PartitionId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerCounts {
    /// The number of long polls that are waiting for messages.
    pub waiting: i64,
    /// The number of acks in the last ten minutes that were rejected because their lease had ended.
    pub late_acks: i64,
}

pub type ConsumerReport = BTreeMap<GroupId, ConsumerCounts>;

/// A consumer group that has sent late acks.
#[derive(Debug, sqlx::FromRow)]
pub struct LateGroup {
    pub id: i32,
    pub name: String,
    pub queue: String,
    pub acks: i64,
}

impl Store {
    /// Replaces this broker's report, and deletes those of brokers that no longer exist.
    pub async fn report_consumers(&self, broker: Uuid, report: &ConsumerReport, pop_keys: &[i64]) -> StoreResult<()> {
        let groups: Vec<i32> = report.keys().map(|group| group.0).collect();
        let (waiting, late): (Vec<i64>, Vec<i64>) =
            report.values().map(|counts| (counts.waiting, counts.late_acks)).unzip();
        sqlx::query(
            "WITH gone AS (DELETE FROM queen.consumer_reports \
               WHERE broker_id <> $1 AND broker_id <> ALL (ARRAY (SELECT id FROM queen.brokers))) \
             INSERT INTO queen.consumer_reports (broker_id, group_ids, waiting, late_acks, pop_keys) VALUES ($1, $2, $3, $4, $5) \
             ON CONFLICT (broker_id) DO UPDATE SET group_ids = $2, waiting = $3, late_acks = $4, pop_keys = $5",
        )
        .bind(broker)
        .bind(groups)
        .bind(waiting)
        .bind(late)
        .bind(pop_keys)
        .execute(&self.claims)
        .timed("heartbeat")
        .await?;
        Ok(())
    }

    pub(in crate::store) async fn consumer_counts(&self, groups: Vec<i32>) -> StoreResult<ConsumerReport> {
        // `IS TRUE` keeps the subquery a hash lookup. A join would compare every pair of groups.
        let sql = "SELECT * FROM queen.live_consumers() WHERE (group_id IN (SELECT unnest($1::int[]))) IS TRUE";
        let rows: Vec<(i32, i64, i64)> =
            sqlx::query_as(sql).bind(groups).fetch_all(&self.pool).timed("listing groups").await?;
        Ok(rows
            .into_iter()
            .map(|(id, waiting, late_acks)| (GroupId(id), ConsumerCounts { waiting, late_acks }))
            .collect())
    }

    /// Sums counts of acks, given by partition and group name, for each group that exists. The largest sum is first.
    pub async fn late_groups(&self, acks: &BTreeMap<(PartitionId, String), i64>) -> StoreResult<Vec<LateGroup>> {
        let (partitions, names): (Vec<i64>, Vec<&str>) = acks.keys().map(|(id, name)| (id.0, name.as_str())).unzip();
        let counts: Vec<i64> = acks.values().copied().collect();
        sqlx::query_as(
            "SELECT g.id, u.name, q.name AS queue, sum(u.acks)::bigint AS acks \
             FROM unnest($1::bigint[], $2::text[], $3::bigint[]) AS u (partition_id, name, acks), \
               queen.partition_by_id(u.partition_id) p, \
               LATERAL (SELECT id FROM queen.consumer_groups WHERE queue_id = p.queue_id AND name = u.name OFFSET 0) g, \
               LATERAL (SELECT name FROM queen.queues WHERE id = p.queue_id OFFSET 0) q \
             GROUP BY 1, 2, 3 ORDER BY 4 DESC",
        )
        .bind(partitions)
        .bind(names)
        .bind(counts)
        .fetch_all(&self.pool)
        .timed("listing groups")
        .await
    }
}
