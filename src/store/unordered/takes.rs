//! Leases messages of an unordered queue to many pops with one call of `queen.take_messages`.

use std::time::Duration;

use super::DURING;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId};
use crate::store::Store;
use crate::store::catalog::groups::seed_cursors;
use crate::store::error::{StoreResult, Timed};
use crate::store::pop::claims::Claimed;
use crate::store::statement::positional_row;

const TAKE: &str = "SELECT * FROM queen.take_messages($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)";
/// First creates the group's cursors in the partitions `$11`. The function sees them because it is volatile, and because
/// its first argument depends on the insert.
const SEED_AND_TAKE: &str = concat!(
    seed_cursors!("$2::int, unnest($11::bigint[])", "true"),
    "SELECT * FROM queen.take_messages((SELECT $1::int FROM seeded HAVING count(*) >= 0), $2, $3, $4, $5, $6, $7, $8, $9, $10)"
);

/// What one pop asks to lease.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    pub lease: LeaseId,
    pub seconds: i64,
    pub messages: i64,
    pub partitions: i64,
    /// The pop takes at most one in this many of a partition's available messages.
    pub shares: i64,
    /// Whether the pop has no messages yet, and so can take one that must be delivered alone.
    pub is_empty: bool,
}

/// The state in which the pops left a partition.
#[derive(Clone, Copy, Debug)]
pub struct Visit {
    pub partition: PartitionId,
    /// At least this many more messages can be delivered now.
    pub backlog: i64,
    /// When a lease or delay may end, or `None` if there is none.
    pub wait: Option<Duration>,
}

#[derive(Debug, Default)]
pub struct Takings {
    /// The leased ranges of each pop.
    pub leased: Vec<Vec<Claimed>>,
    pub visits: Vec<Visit>,
    pub without_cursor: Vec<PartitionId>,
    /// A lease on the messages that have reached `maxDeliveries`. The caller must dead-letter them.
    pub exhausted: Option<LeaseId>,
    /// Whether the group was deleted, or the queue is now ordered.
    pub is_stale: bool,
}

positional_row! {
    struct TakeRow {
        kind: String,
        partition: Option<i64>,
        partition_name: Option<String>,
        pop: Option<i32>,
        first: Option<i64>,
        last: Option<i64>,
        attempt: Option<i32>,
        wait: Option<f64>,
    }
}

impl Store {
    /// Visits the partitions in order until all demands are met. The commit is asynchronous, because a lease that is
    /// lost in a database crash only causes a redelivery.
    pub async fn take_messages(
        &self,
        queue: QueueId,
        group: GroupId,
        partitions: &[PartitionId],
        demands: &[Demand],
    ) -> StoreResult<Takings> {
        let reaper = self.ids().unordered_lease();
        let column = |value: fn(&Demand) -> i64| -> Vec<i32> {
            demands.iter().map(|demand| i32::try_from(value(demand)).unwrap_or(i32::MAX)).collect()
        };
        let untried = partitions.iter().filter(|partition| self.created.note_try(**partition, group));
        let untried: Vec<i64> = untried.map(|partition| partition.0).collect();
        let mut query = sqlx::query_as(if untried.is_empty() { TAKE } else { SEED_AND_TAKE })
            .bind(queue.0)
            .bind(group.0)
            .bind(partitions.iter().map(|partition| partition.0).collect::<Vec<_>>())
            .bind(reaper.0)
            .bind(demands.iter().map(|demand| demand.lease.0).collect::<Vec<_>>())
            .bind(demands.iter().map(|demand| demand.seconds as f64).collect::<Vec<_>>())
            .bind(column(|demand| demand.messages))
            .bind(column(|demand| demand.partitions))
            .bind(column(|demand| demand.shares))
            .bind(demands.iter().map(|demand| demand.is_empty).collect::<Vec<_>>());
        if !untried.is_empty() {
            query = query.bind(untried);
        }
        let rows: Vec<TakeRow> = query.fetch_all(&self.claims).timed("claiming").await?;
        let mut takings = Takings { leased: vec![Vec::new(); demands.len()], ..Takings::default() };
        for row in rows {
            let partition = PartitionId(row.partition.unwrap_or_default());
            match row.kind.as_str() {
                "stale" => takings.is_stale = true,
                "exhausted" => takings.exhausted = Some(reaper),
                "no_cursor" => takings.without_cursor.push(partition),
                "visited" => {
                    let wait = row.wait.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default());
                    takings.visits.push(Visit { partition, backlog: row.last.unwrap_or_default(), wait });
                }
                _ => {
                    let nth = usize::try_from(row.pop.unwrap_or_default() - 1).unwrap_or(usize::MAX);
                    if let Some((ranges, demand)) = takings.leased.get_mut(nth).zip(demands.get(nth)) {
                        add_range(ranges, row, partition, demand.lease);
                    }
                }
            }
        }
        Ok(takings)
    }

    /// Prepares cursors for ordered delivery after their queue was unordered. Returns whether any has changed.
    pub async fn restore_order(&self, group: GroupId, partitions: &[PartitionId]) -> StoreResult<bool> {
        sqlx::query_scalar("SELECT count(*) > 0 FROM unnest($1::bigint[]) AS u (id) WHERE queen.restore_order(id, $2)")
            .bind(partitions.iter().map(|partition| partition.0).collect::<Vec<_>>())
            .bind(group.0)
            .fetch_one(&self.claims)
            .timed(DURING)
            .await
    }
}

/// Redelivered messages arrive one per row. Neighbours are merged, so that their segment is read once.
fn add_range(ranges: &mut Vec<Claimed>, row: TakeRow, partition: PartitionId, worker: LeaseId) {
    let (first, last) = (Offset(row.first.unwrap_or_default()), Offset(row.last.unwrap_or_default()));
    let attempt = row.attempt.unwrap_or(1);
    match ranges.last_mut() {
        Some(range) if (range.partition, range.last.next(), range.attempt) == (partition, first, attempt) => {
            range.last = last
        }
        _ => ranges.push(Claimed {
            partition,
            name: row.partition_name.unwrap_or_default(),
            committed: Offset(first.0 - 1),
            first,
            last,
            worker,
            attempt,
            is_leased: true,
            is_suspect: row.kind == "alone",
        }),
    }
}
