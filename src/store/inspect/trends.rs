//! The per-minute statistics behind the console's charts. A value that was not recorded is null, never zero.

use chrono::{DateTime, Utc};

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::statistics::minutes::Window;

/// The subject of a chart: a queue, or one consumer group of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Subject {
    pub queue: String,
    /// `None` for the whole queue.
    pub group: Option<String>,
}

/// One point of a console chart, covering one or more minutes. Message counts are averages per minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, sqlx::FromRow)]
#[sqlx(default)]
pub struct TrendPoint {
    /// Which of the requested queues or groups this point belongs to, as an index into the request's list.
    pub subject: i64,
    /// Start of the point's first minute.
    pub at: DateTime<Utc>,
    /// Messages pushed to the queue.
    pub pushed: Option<f64>,
    /// Messages delivered.
    pub delivered: Option<f64>,
    /// Messages acknowledged as completed.
    pub acked: Option<f64>,
    /// Acks that reported a failure or were rejected.
    pub failed: Option<f64>,
    /// The peak backlog of the charted queue or consumer group during this point's minutes.
    pub lag: Option<f64>,
    /// The peak backlog of the whole queue during this point's minutes.
    pub backlog: Option<f64>,
    /// Average milliseconds from push to delivery. Only [`Store::total_trend`] fills this in.
    pub wait_ms: Option<f64>,
}

impl Store {
    /// Returns the chart points of each queue or group in `subjects`, oldest first. There are no points for times
    /// before the queue or group was created, or at which no broker was running.
    pub async fn trends(
        &self,
        tenant: TenantId,
        subjects: &[Subject],
        window: &Window,
    ) -> StoreResult<Vec<TrendPoint>> {
        let (queues, groups): (Vec<&str>, Vec<Option<&str>>) =
            subjects.iter().map(|subject| (subject.queue.as_str(), subject.group.as_deref())).unzip();
        sqlx::query_as(sql_file!("trends"))
            .bind(window.from)
            .bind(window.to)
            .bind(window.minutes)
            .bind(tenant.0)
            .bind(queues)
            .bind(groups)
            .fetch_all(&self.pool)
            .timed("reading minutes")
            .await
    }

    /// Returns chart points for the total activity of all queues of all tenants, oldest first.
    pub async fn total_trend(&self, window: &Window) -> StoreResult<Vec<TrendPoint>> {
        sqlx::query_as(
            "SELECT date_bin(make_interval(mins => $3), bucket, $1) AS at, \
               sum(push_messages)::float8 / count(DISTINCT bucket) AS pushed, sum(ack_success)::float8 / count(DISTINCT bucket) AS acked, \
               round(sum(lag_ms_sum) / nullif(sum(lag_count), 0))::float8 AS wait_ms \
             FROM queen.broker_minutes WHERE bucket BETWEEN $1 AND $2 GROUP BY 1 ORDER BY 1",
        )
        .bind(window.from)
        .bind(window.to)
        .bind(window.minutes)
        .fetch_all(&self.pool)
        .timed("reading minutes")
        .await
    }
}
