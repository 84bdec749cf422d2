//! What groups owe, by offset arithmetic: positions against allocators, and one index
//! probe per position that lags. The log itself is never counted.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use crate::ids::{PartitionId, TenantId};
use crate::store::Store;
use crate::store::catalog::positions::{positions, positions_of_tenant};
use crate::store::error::{StoreResult, Timed};
use crate::store::pop::auto_ack::consumed;
use crate::store::pop::claims::STUCK_DELIVERIES;
use crate::store::statistics::backlog::owed;

/// Longest read that visits every cursor.
const LONG_READ_MAX: Duration = Duration::from_secs(120);

/// One group of one queue.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct GroupTotals {
    /// Name of the group.
    #[sqlx(rename = "group_name")]
    pub group: String,
    /// Name of the queue.
    #[sqlx(rename = "queue_name")]
    pub queue: String,
    /// Partitions on which it has a position.
    pub cursors: i64,
    /// Of those, where it owes something.
    pub lagging: i64,
    /// Of those, where the same message is delivered again and again ([`STUCK_DELIVERIES`]).
    pub stuck: i64,
    /// Lagging partitions that wait for a retry delay to end.
    pub retrying: i64,
    /// When the first of those retry delays ends.
    pub next_retry_at: Option<DateTime<Utc>>,
    /// Its live leases.
    pub leases: i64,
    /// Whether its queue is paused.
    pub is_paused: bool,
    /// Seconds for which the options of its queue hold back a new message.
    pub delay_seconds: i32,
    /// Messages owed.
    pub lag: i64,
    /// Age of the oldest message owed, whole seconds; 0 when nothing is.
    pub lag_seconds: i64,
    /// Whether it ever finished a message.
    #[sqlx(rename = "consumed")]
    pub has_consumed: bool,
    /// `all`, `new` or `timestamp`; `None` if it never registered.
    pub mode: Option<String>,
    /// The instant of its registration, as an operator may have moved it.
    pub subscribed_at: Option<DateTime<Utc>>,
    /// When it registered.
    pub registered_at: Option<DateTime<Utc>>,
    /// Its policy.
    pub conflation: bool,
}

/// One position of a group.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct CursorLag {
    /// Name of the group.
    #[sqlx(rename = "group_name")]
    pub group: String,
    /// Name of the queue.
    #[sqlx(rename = "queue_name")]
    pub queue: String,
    /// Policy of the group on this queue.
    pub conflation: bool,
    /// The partition.
    #[sqlx(rename = "partition_id", try_from = "i64")]
    pub partition: PartitionId,
    /// Its name.
    pub partition_name: String,
    /// Last holder of a lease that was not given back.
    #[sqlx(rename = "worker_id")]
    pub worker: Option<Uuid>,
    /// Whether that lease lives.
    #[sqlx(rename = "leased")]
    pub is_leased: bool,
    /// Log positions that it has retired.
    #[sqlx(rename = "total_consumed")]
    pub consumed: i64,
    /// Messages owed.
    pub lag: i64,
    /// Age of the oldest of them, whole seconds; 0 when nothing is owed.
    pub lag_seconds: i64,
    /// Commit time of the oldest of them.
    pub oldest_at: Option<DateTime<Utc>>,
}

/// The group of a key, with its queue, as `g`: one probe, whatever the statistics say of the tables.
macro_rules! group_of {
    ($key:literal) => {
        concat!(
            " CROSS JOIN LATERAL (SELECT g.*, q.name AS queue_name, q.paused_at IS NOT NULL AS is_paused, \
                  greatest(q.delayed_processing, q.window_buffer, 0) AS delay_seconds FROM queen.consumer_groups g \
                CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
                WHERE g.id = ",
            $key,
            " LIMIT 1) g "
        )
    };
}

macro_rules! cursor_columns {
    () => {
        concat!("c.partition_id, p.name AS partition_name, c.worker_id, \
         c.worker_id IS NOT NULL AND coalesce(c.lease_expires_at > statement_timestamp(), false) AS leased, \
         ", consumed!(), " AS total_consumed, w.lag, s.created_at AS oldest_at, \
         coalesce(greatest(floor(extract(epoch FROM statement_timestamp() - s.created_at)), 0), 0)::bigint AS lag_seconds ")
    };
}

const TOTALS: &str = concat!(
    "SELECT g.name AS group_name, g.queue_name, a.*, g.mode, g.subscribed_at, g.registered_at, g.conflation, g.is_paused, g.delay_seconds, \
       coalesce(greatest(floor(extract(epoch FROM statement_timestamp() - a.oldest_at)), 0), 0)::bigint AS lag_seconds \
     FROM (SELECT c.group_id, count(*) AS cursors, count(*) FILTER (WHERE w.lag > 0) AS lagging, \
             count(*) FILTER (WHERE w.lag > 0 AND c.uncharged_attempts >= $2) AS stuck, \
             count(*) FILTER (WHERE w.lag > 0 AND c.not_before > statement_timestamp()) AS retrying, \
             min(c.not_before) FILTER (WHERE w.lag > 0 AND c.not_before > statement_timestamp()) AS next_retry_at, \
             count(*) FILTER (WHERE c.worker_id IS NOT NULL AND c.lease_expires_at > statement_timestamp()) AS leases, \
             sum(w.lag)::bigint AS lag, bool_or(",
    consumed!(),
    " > 0) AS consumed, min(s.created_at) AS oldest_at \
           FROM ",
    positions_of_tenant!("$1"),
    owed!(),
    "GROUP BY c.group_id) a",
    group_of!("a.group_id"),
    "ORDER BY g.name, g.queue_name"
);

const LAGGING: &str = concat!(
    "SELECT g.name AS group_name, g.queue_name, g.conflation, x.* FROM (SELECT c.group_id, ",
    cursor_columns!(),
    "FROM ",
    positions_of_tenant!("$3"),
    owed!(),
    "WHERE w.lag > 0 AND s.created_at <= statement_timestamp() - make_interval(secs => $1) \
     ORDER BY s.created_at, c.partition_id, c.group_id LIMIT $2) x",
    group_of!("x.group_id"),
    "ORDER BY x.oldest_at, x.partition_id, x.group_id"
);

const OF_GROUP: &str = concat!(
    "SELECT x.* FROM (SELECT g.*, q.name AS queue_name FROM queen.consumer_groups g \
       CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = g.queue_id OFFSET 0) q \
       WHERE g.name = $1 AND q.tenant = $3 ORDER BY q.name) g \
     CROSS JOIN LATERAL (SELECT g.name AS group_name, g.queue_name, g.conflation, ",
    cursor_columns!(),
    "FROM queen.log_partitions p JOIN LATERAL ",
    positions!(),
    " c ON c.group_id = g.id",
    owed!(),
    "WHERE p.queue_id = g.queue_id ORDER BY p.name LIMIT $2) x ORDER BY x.queue_name, x.partition_name LIMIT $2"
);

impl Store {
    /// Totals of every (group, queue) that has positions, by name. Looks at every position once.
    pub async fn group_totals(&self, tenant: TenantId) -> StoreResult<Vec<GroupTotals>> {
        self.read_at_length(sqlx::query_as(TOTALS).bind(tenant.0).bind(STUCK_DELIVERIES), "listing groups").await
    }

    /// The positions whose oldest unconsumed message is at least that old, the furthest behind first. Looks at every position once.
    pub async fn lagging_cursors(
        &self,
        tenant: TenantId,
        seconds_min: f64,
        rows_max: i64,
    ) -> StoreResult<Vec<CursorLag>> {
        let query = sqlx::query_as(LAGGING).bind(seconds_min).bind(rows_max).bind(tenant.0);
        self.read_at_length(query, "listing lagging cursors").await
    }

    /// The positions of one group, by queue and partition name. Walks the partitions of its queues until there are enough.
    pub async fn cursors_of_group(&self, tenant: TenantId, group: &str, rows_max: i64) -> StoreResult<Vec<CursorLag>> {
        let query = sqlx::query_as(OF_GROUP).bind(group.to_owned()).bind(rows_max).bind(tenant.0);
        self.read_at_length(query, "listing cursors").await
    }

    /// A read that may visit a million rows, and so may take longer than a client's statement.
    pub(super) async fn read_at_length<T: for<'r> FromRow<'r, PgRow> + Send + Unpin>(
        &self,
        query: QueryAs<'_, Postgres, T, PgArguments>,
        during: &'static str,
    ) -> StoreResult<Vec<T>> {
        let mut tx = self.pool.begin().timed(during).await?;
        tx.allow(LONG_READ_MAX).timed(during).await?;
        let rows = query.fetch_all(&mut *tx).timed(during).await?;
        tx.commit().timed(during).await?;
        Ok(rows)
    }
}
