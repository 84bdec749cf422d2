//! Leases messages of an unordered queue to many pops with one call of `queen.take_messages`, or of
//! `queen.receive_messages` if they are receives.

use std::sync::LazyLock;
use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::Row;
use sqlx::postgres::PgRow;

use super::DURING;
use crate::ids::{GroupId, LeaseId, Offset, PartitionId, QueueId};
use crate::store::Store;
use crate::store::cursors::claims::general::Claimed;
use crate::store::cursors::claims::prefetch::{BindPrefetch, ClaimSql, Prefetch, Prefetched};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::{PositionalRow, positional_row, sql_file};

const TAKE: &str = "SELECT * FROM queen.take_messages($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
/// First creates the group's cursors in the partitions `$12`. The function sees them because it is volatile, and because
/// its first argument depends on the insert.
const SEED_AND_TAKE: &str = "SELECT * FROM queen.take_messages((SELECT $1::int \
     WHERE queen.seed_cursors(array_fill($2::int, ARRAY[cardinality($12::bigint[])]), $12, true) >= 0), $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
const RECEIVE: &str = "SELECT * FROM queen.receive_messages($1, $2, $3, \
     (SELECT CASE WHEN count(*) BETWEEN 1 AND $13 THEN array_agg(id) ELSE '{}' END FROM queen.descending_page($1, NULL, $13 + 1, $14)), \
     $4, $5, $6, $7, $8, $9, $10, $11, $12)";

/// Redeliveries are not prefetched, because they come one per row, and each would repeat its segment.
const NEW_RANGE: &str = "CASE WHEN kind IN ('leased', 'alone') AND attempt = 1 THEN partition END, first, last";
static TAKE_SQL: LazyLock<[ClaimSql; 2]> =
    LazyLock::new(|| [TAKE, SEED_AND_TAKE].map(|sql| ClaimSql::new(sql, " FROM queen.take_messages", NEW_RANGE)));
static CURSORS_SQL: LazyLock<ClaimSql> =
    LazyLock::new(|| ClaimSql::new(sql_file!("take_from_cursors"), " FROM (SELECT *,", NEW_RANGE));
static RECEIVE_SQL: LazyLock<ClaimSql> =
    LazyLock::new(|| ClaimSql::new(RECEIVE, " FROM queen.receive_messages", NEW_RANGE));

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
    /// Replaces the queue's `maxDeliveries`. It is the same for all demands on a cursor.
    pub deliveries_max: Option<i32>,
}

/// The last parameter of `queen.take_messages`.
fn deliveries_max_of(demands: &[Demand]) -> i32 {
    demands.first().and_then(|demand| demand.deliveries_max).map_or(0, |limit| if limit > 0 { limit } else { -1 })
}

/// The rules that the receives of one statement share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Receiving {
    pub in_order: bool,
    /// The target queue, and the number of receives after which a message is moved there.
    pub redrive: Option<(QueueId, i32)>,
    /// A long poll needs no [`Takings::is_timer_due`], because the timer will wake it.
    pub is_long_poll: bool,
}

/// Where one statement of receives looks for messages.
#[derive(Clone, Copy, Debug)]
pub struct Search<'a> {
    pub candidates: &'a [PartitionId],
    /// If the queue has no more partitions than this, all of them are searched.
    pub listed_max: i32,
    /// Whether to lease nothing if the group lacks a cursor in one of the partitions.
    pub needs_cursors: bool,
}

/// The database's times of a message's first and current receive, since the Unix epoch. Other pops leave them 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceiveTimes {
    pub first_micros: i64,
    pub now_micros: i64,
}

pub type Range = (Claimed, ReceiveTimes);

/// The state in which the pops left a partition.
#[derive(Clone, Copy, Debug)]
pub struct Visit {
    pub partition: PartitionId,
    /// At least this many more messages can be delivered now.
    pub backlog: i64,
    /// When a lease or delay may end, or `None` if there is none.
    pub wait: Option<Duration>,
    /// Whether a deliverable message waits for a limit, or for the first message of its FIFO group.
    pub is_limited: bool,
    /// Whether messages that an earlier statement has leased are unfinished. Only then can one be waiting for an ack.
    pub has_unfinished: bool,
}

#[derive(Debug, Default)]
pub struct Takings {
    /// The leased ranges of each pop.
    pub leased: Vec<Vec<Range>>,
    /// Leased messages that the caller must move to the redrive target.
    pub redrives: Vec<Range>,
    /// Whether a delayed message of the queue is due, but not yet in its partition.
    pub is_timer_due: bool,
    pub visits: Vec<Visit>,
    /// The visited partitions in which a message waits until the group's current last delivery has ended.
    pub blocked: Vec<PartitionId>,
    pub without_cursor: Vec<PartitionId>,
    /// A lease on the messages that have reached `maxDeliveries`. The caller must dead-letter them.
    pub exhausted: Option<LeaseId>,
    /// Whether the group was deleted, or the queue is now ordered.
    pub is_stale: bool,
}

/// The pops of one group that take from one partition.
#[derive(Clone, Copy, Debug)]
pub struct CursorTake<'a> {
    pub queue: QueueId,
    pub group: GroupId,
    pub partition: PartitionId,
    pub demands: &'a [Demand],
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

positional_row! {
    /// The columns that follow those of [`TakeRow`] in a receive.
    struct TimesRow {
        first_received: Option<DateTime<Utc>>,
        at: Option<DateTime<Utc>>,
    }
}

type ResultRow = (TakeRow, Prefetched);

fn decode_received(row: &PgRow) -> sqlx::Result<(ResultRow, ReceiveTimes)> {
    let micros = |at: Option<DateTime<Utc>>| at.unwrap_or_default().timestamp_micros();
    let TimesRow { first_received, at } = TimesRow::decode_at(row, TakeRow::COLUMNS.len())?;
    Ok((ResultRow::decode_at(row, 0)?, ReceiveTimes { first_micros: micros(first_received), now_micros: micros(at) }))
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
        prefetch: Prefetch<'_>,
    ) -> StoreResult<Takings> {
        let reaper = self.ids().unordered_lease();
        let column = |value: fn(&Demand) -> i64| -> Vec<i32> {
            demands.iter().map(|demand| i32::try_from(value(demand)).unwrap_or(i32::MAX)).collect()
        };
        let untried = partitions.iter().filter(|partition| self.created.note_try(**partition, group));
        let untried: Vec<i64> = untried.map(|partition| partition.0).collect();
        let mut query = sqlx::query(TAKE_SQL[usize::from(!untried.is_empty())].text(prefetch))
            .bind(queue.0)
            .bind(group.0)
            .bind(partitions.iter().map(|partition| partition.0).collect::<Vec<_>>())
            .bind(reaper.0)
            .bind(demands.iter().map(|demand| demand.lease.0).collect::<Vec<_>>())
            .bind(demands.iter().map(|demand| demand.seconds as f64).collect::<Vec<_>>())
            .bind(column(|demand| demand.messages))
            .bind(column(|demand| demand.partitions))
            .bind(column(|demand| demand.shares))
            .bind(demands.iter().map(|demand| demand.is_empty).collect::<Vec<_>>())
            .bind(deliveries_max_of(demands));
        if !untried.is_empty() {
            query = query.bind(untried);
        }
        let query = query.bind_prefetch(prefetch).try_map(|row: PgRow| ResultRow::decode_at(&row, 0));
        let rows = query.fetch_all(&self.claims).timed("claiming").await?;
        Ok(takings_of(rows.into_iter().map(|row| (row, ReceiveTimes::default())), demands, reaper))
    }

    /// Like [`Store::take_messages`], for many cursors in one statement. It waits for locked cursors, so `takes` must
    /// be sorted by partition and group. It creates no cursors.
    pub async fn take_from_cursors(
        &self,
        takes: &[CursorTake<'_>],
        prefetch: Prefetch<'_>,
    ) -> StoreResult<Vec<Takings>> {
        let reapers: Vec<LeaseId> = takes.iter().map(|_| self.ids().unordered_lease()).collect();
        let demands = || takes.iter().flat_map(|take| take.demands);
        let column = |value: fn(&Demand) -> i64| -> Vec<i32> {
            demands().map(|demand| i32::try_from(value(demand)).unwrap_or(i32::MAX)).collect()
        };
        let rows: Vec<(i64, ResultRow)> = sqlx::query(CURSORS_SQL.text(prefetch))
            .bind(takes.iter().map(|take| take.queue.0).collect::<Vec<_>>())
            .bind(takes.iter().map(|take| take.group.0).collect::<Vec<_>>())
            .bind(takes.iter().map(|take| take.partition.0).collect::<Vec<_>>())
            .bind(reapers.iter().map(|reaper| reaper.0).collect::<Vec<_>>())
            .bind(takes.iter().map(|take| take.demands.len() as i32).collect::<Vec<_>>())
            .bind(demands().map(|demand| demand.lease.0).collect::<Vec<_>>())
            .bind(demands().map(|demand| demand.seconds as f64).collect::<Vec<_>>())
            .bind(column(|demand| demand.messages))
            .bind(column(|demand| demand.partitions))
            .bind(column(|demand| demand.shares))
            .bind(demands().map(|demand| demand.is_empty).collect::<Vec<_>>())
            .bind(takes.iter().map(|take| deliveries_max_of(take.demands)).collect::<Vec<_>>())
            .bind_prefetch(prefetch)
            .try_map(|row: PgRow| Ok((row.try_get(0)?, ResultRow::decode_at(&row, 1)?)))
            .fetch_all(&self.claims)
            .timed("claiming")
            .await?;
        let (mut rows, mut takings) = (rows.into_iter().peekable(), Vec::with_capacity(takes.len()));
        for (nth, (take, reaper)) in (1..).zip(takes.iter().zip(reapers)) {
            let own = std::iter::from_fn(|| rows.next_if(|(ord, _)| *ord == nth));
            takings.push(takings_of(own.map(|(_, row)| (row, ReceiveTimes::default())), take.demands, reaper));
        }
        Ok(takings)
    }

    /// Like [`Store::take_messages`], for receives.
    pub async fn receive_messages(
        &self,
        queue: QueueId,
        group: GroupId,
        search: Search<'_>,
        demands: &[Demand],
        rules: Receiving,
        prefetch: Prefetch<'_>,
    ) -> StoreResult<Takings> {
        let reaper = self.ids().unordered_lease();
        let rows = sqlx::query(RECEIVE_SQL.text(prefetch))
            .bind(queue.0)
            .bind(group.0)
            .bind(search.candidates.iter().map(|partition| partition.0).collect::<Vec<_>>())
            .bind(reaper.0)
            .bind(demands.iter().map(|demand| demand.lease.0).collect::<Vec<_>>())
            .bind(demands.iter().map(|demand| demand.seconds as f64).collect::<Vec<_>>())
            .bind(demands.iter().map(|demand| i32::try_from(demand.messages).unwrap_or(i32::MAX)).collect::<Vec<_>>())
            .bind(rules.in_order)
            .bind(rules.redrive.map(|(target, _)| target.0))
            .bind(rules.redrive.map(|(_, receives_max)| receives_max))
            .bind(search.needs_cursors)
            .bind(!rules.is_long_poll)
            .bind(search.listed_max)
            .bind(self.has_old_versions())
            .bind_prefetch(prefetch)
            .fetch_all(&self.claims)
            .timed("claiming")
            .await?;
        let rows = rows.iter().map(decode_received).collect::<Result<Vec<_>, _>>().during("claiming")?;
        Ok(takings_of(rows, demands, reaper))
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

fn takings_of(
    rows: impl IntoIterator<Item = (ResultRow, ReceiveTimes)>,
    demands: &[Demand],
    reaper: LeaseId,
) -> Takings {
    let mut takings = Takings { leased: vec![Vec::new(); demands.len()], ..Takings::default() };
    for ((row, segments), times) in rows {
        let partition = PartitionId(row.partition.unwrap_or_default());
        match row.kind.as_str() {
            "stale" => takings.is_stale = true,
            "timer_due" => takings.is_timer_due = true,
            "redrive" => add_range(&mut takings.redrives, (row, segments), times, partition, reaper),
            "exhausted" => takings.exhausted = Some(reaper),
            "blocked" => takings.blocked.push(partition),
            "limited" => takings.visits.last_mut().into_iter().for_each(|visit| visit.is_limited = true),
            "no_cursor" => takings.without_cursor.push(partition),
            "visited" => {
                let wait = row.wait.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default());
                takings.visits.push(Visit {
                    partition,
                    backlog: row.last.unwrap_or_default(),
                    wait,
                    is_limited: false,
                    has_unfinished: row.first.is_some(),
                });
            }
            _ => {
                let nth = usize::try_from(row.pop.unwrap_or_default() - 1).unwrap_or(usize::MAX);
                if let Some((ranges, demand)) = takings.leased.get_mut(nth).zip(demands.get(nth)) {
                    add_range(ranges, (row, segments), times, partition, demand.lease);
                }
            }
        }
    }
    takings
}

/// Redelivered messages arrive one per row. Neighbours are merged, so that their segment is read once.
fn add_range(
    ranges: &mut Vec<Range>,
    (row, segments): ResultRow,
    times: ReceiveTimes,
    partition: PartitionId,
    lease_id: LeaseId,
) {
    let (first, last) = (Offset(row.first.unwrap_or_default()), Offset(row.last.unwrap_or_default()));
    let attempt = row.attempt.unwrap_or(1);
    match ranges.last_mut() {
        Some((range, earlier))
            if (range.partition, range.last.next(), range.attempt, *earlier) == (partition, first, attempt, times) =>
        {
            range.last = last;
            range.segments.append(&segments);
        }
        _ => ranges.push((
            Claimed {
                partition,
                name: row.partition_name.unwrap_or_default(),
                committed: Offset(first.0 - 1),
                first,
                last,
                lease_id,
                attempt,
                excused_attempts: row
                    .wait
                    .filter(|_| attempt > 1 && times == ReceiveTimes::default())
                    .map_or(0, |excused| excused as i32),
                is_suspect: row.kind == "alone",
                segments,
            },
            times,
        )),
    }
}
