//! Lists the lag of consumer groups for each partition. `groups.rs` sums it for each queue.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use crate::ids::{PartitionId, TenantId};
use crate::store::Store;
use crate::store::catalog::pauses::Pause;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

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
        let query = sqlx::query_as(sql_file!("lagging_cursors")).bind(seconds_min).bind(rows_max).bind(tenant.0);
        self.read_with_long_timeout(query, "listing lagging cursors").await
    }

    /// Returns a group's lag in up to `rows_max` partitions.
    pub async fn cursors_of_group(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
        which: Cursors<'_>,
        rows_max: i64,
    ) -> StoreResult<Vec<CursorLag>> {
        let name = if let Cursors::OfPartition(name) = which { Some(name) } else { None };
        let query = sqlx::query_as(sql_file!("cursors_of_group")).bind(group).bind(rows_max).bind(tenant.0);
        let query = query.bind(name).bind(matches!(which, Cursors::Slowest)).bind(queue);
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
