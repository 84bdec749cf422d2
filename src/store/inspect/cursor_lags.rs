//! Lists the lag of consumer groups for each partition. `groups.rs` sums it for each queue.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use crate::ids::{PartitionId, TenantId};
use crate::store::Store;
use crate::store::catalog::columns::consumed;
use crate::store::catalog::pauses::{Pause, pause_columns};
use crate::store::catalog::positions::{position_of, positions_of_queues};
use crate::store::error::{StoreResult, Timed};
use crate::store::inspect::waits::limited_cursor;
use crate::store::statistics::backlog::position_lag;
use crate::store::statistics::group_stats::slowest_partitions;

/// The statement timeout for queries that visit every cursor.
const LONG_READ_MAX: Duration = Duration::from_secs(120);

/// A consumer group's position and lag in one partition.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct CursorLag {
    #[sqlx(rename = "group_name")]
    pub group: String,
    #[sqlx(rename = "queue_name")]
    pub queue: String,
    /// Whether the group reads only the newest message of each partition.
    pub conflation: bool,
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    pub partition_name: String,
    /// The id of the latest lease, unless it was released.
    #[sqlx(rename = "worker_id")]
    pub lease_id: Option<Uuid>,
    /// Whether the group currently holds an unexpired lease on the partition.
    #[sqlx(rename = "leased")]
    pub is_leased: bool,
    /// Whether the partition's own limit holds back a message.
    pub is_full: bool,
    #[sqlx(flatten)]
    pub pause: Pause,
    /// The number of messages that the group has consumed.
    #[sqlx(rename = "total_consumed")]
    pub consumed: i64,
    /// The number of messages that the group has not completed.
    pub lag: i64,
    /// The age of the oldest uncompleted message, or 0. On an unordered queue, only the wait of deliverable messages counts.
    pub lag_seconds: i64,
    /// The commit time of the oldest uncompleted message.
    pub oldest_at: Option<DateTime<Utc>>,
}

macro_rules! cursor_columns {
    () => {
        concat!("c.partition_id, p.name AS partition_name, c.worker_id, \
         c.worker_id IS NOT NULL AND coalesce(c.lease_expires_at > statement_timestamp(), false) OR coalesce(c.message_leases > 0, false) AS leased, \
         ", consumed!(), " AS total_consumed, w.lag, s.created_at AS oldest_at, k.is_full IS TRUE AS is_full, \
         coalesce(greatest(floor(extract(epoch FROM statement_timestamp() - s.created_at)), 0), 0)::bigint AS lag_seconds, ", pause_columns!("c"))
    };
}

const LAGGING: &str = concat!(
    "SELECT g.name AS group_name, (SELECT name FROM queen.queues WHERE id = g.queue_id) AS queue_name, g.conflation, x.* \
     FROM (SELECT c.group_id, ",
    cursor_columns!(),
    "FROM ",
    positions_of_queues!("tenant = $3"),
    position_lag!(),
    limited_cursor!("q", "s.created_at IS NOT NULL"),
    "WHERE w.lag > 0 AND s.created_at <= statement_timestamp() - make_interval(secs => $1) \
     ORDER BY s.created_at, c.partition_id, c.group_id LIMIT $2) x \
     CROSS JOIN LATERAL (SELECT * FROM queen.consumer_groups WHERE id = x.group_id OFFSET 0) g \
     ORDER BY x.oldest_at, x.partition_id, x.group_id"
);

/// Lists the cursors of the group `$1` in the partitions that the subquery `$partitions` selects for each of its queues.
macro_rules! of_group {
    ($partitions:expr, $order:literal) => {
        concat!(
            "SELECT x.* FROM (SELECT g.*, q.name AS queue_name, q.max_concurrency_per_partition, q.max_rate_per_partition \
               FROM queen.consumer_groups g \
               CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
               WHERE g.name = $1 AND q.tenant = $3 ORDER BY q.name) g \
             CROSS JOIN LATERAL (SELECT g.name AS group_name, g.queue_name, g.conflation, ",
            cursor_columns!(),
            "FROM ",
            $partitions,
            " p JOIN LATERAL ",
            position_of!("g.id"),
            " c ON true",
            position_lag!(),
            limited_cursor!("g", "s.created_at IS NOT NULL"),
            "ORDER BY p.name LIMIT $2) x ORDER BY ",
            $order,
            " LIMIT $2"
        )
    };
}

const BY_NAME: &str =
    of_group!("(SELECT * FROM queen.log_partitions WHERE queue_id = g.queue_id)", "x.queue_name, x.partition_name");
const NAMED: &str =
    of_group!("(SELECT * FROM queen.log_partitions WHERE queue_id = g.queue_id AND name = $4 LIMIT 1)", "x.queue_name");
const SLOWEST: &str = of_group!(slowest_partitions!("g.id"), "x.is_paused DESC, x.lag DESC, x.partition_name");

/// Which of a group's cursors are listed.
#[derive(Clone, Copy, Debug)]
pub enum Cursors<'a> {
    /// All, sorted by queue and partition name.
    ByName,
    OfPartition(&'a str),
    /// Those that were slowest at the last census, with their current figures. Paused ones come first, and then the largest lags.
    Slowest,
}

impl Store {
    /// Lists the cursors whose oldest uncompleted message is at least `seconds_min` old, oldest first. This reads every
    /// cursor of the tenant once.
    pub async fn lagging_cursors(
        &self,
        tenant: TenantId,
        seconds_min: f64,
        rows_max: i64,
    ) -> StoreResult<Vec<CursorLag>> {
        let query = sqlx::query_as(LAGGING).bind(seconds_min).bind(rows_max).bind(tenant.0);
        self.read_with_long_timeout(query, "listing lagging cursors").await
    }

    /// Returns a group's lag in up to `rows_max` partitions.
    pub async fn cursors_of_group(
        &self,
        tenant: TenantId,
        group: &str,
        which: Cursors<'_>,
        rows_max: i64,
    ) -> StoreResult<Vec<CursorLag>> {
        let query = |sql| sqlx::query_as(sql).bind(group.to_owned()).bind(rows_max).bind(tenant.0);
        let query = match which {
            Cursors::ByName => query(BY_NAME),
            Cursors::OfPartition(name) => query(NAMED).bind(name.to_owned()),
            Cursors::Slowest => query(SLOWEST),
        };
        self.read_with_long_timeout(query, "listing cursors").await
    }

    /// Runs a query with a longer statement timeout, because it may visit a million rows.
    pub(super) async fn read_with_long_timeout<T: for<'r> FromRow<'r, PgRow> + Send + Unpin>(
        &self,
        query: QueryAs<'_, Postgres, T, PgArguments>,
        during: &'static str,
    ) -> StoreResult<Vec<T>> {
        let mut tx = self.pool.begin().timed(during).await?;
        tx.set_statement_timeout(LONG_READ_MAX).timed(during).await?;
        let rows = query.fetch_all(&mut *tx).timed(during).await?;
        tx.commit().timed(during).await?;
        Ok(rows)
    }
}
