//! Per-minute statistics of queues and brokers. Each broker writes its counts once a minute, the console and the
//! analytics routes read them, and old rows are purged in small batches.

use chrono::{DateTime, Utc};
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::catalog::queues::QueueFilter;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::statistics::group_minutes::{ADD_GROUPS, GROUP_HISTORY_DAYS, GroupMinute};

/// The maximum number of data points that one query returns.
const POINTS_MAX: i64 = 50_000;
/// The maximum number of old statistics rows that one statement deletes.
pub const PURGE_ROWS: i64 = 5_000;

/// Every broker is expected to have written a minute's counts within this time after the minute ends.
pub(in crate::store) const WRITTEN_WITHIN_SECONDS: f64 = 2.0;

/// One queue's activity on one broker in one minute. Queue id 0 holds the total of all queues that have no statistics
/// of their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct QueueMinute {
    #[serde(rename = "queue_id")]
    pub queue: i32,
    pub push_requests: i64,
    pub push_messages: i64,
    pub pop_messages: i64,
    pub pop_empty: i64,
    pub ack_requests: i64,
    pub ack_success: i64,
    pub ack_failed: i64,
    pub transactions: i64,
    pub conflated: i64,
    pub partitions_created: i64,
    pub partitions_deleted: i64,
    pub lag_count: i64,
    pub lag_ms_sum: i64,
    pub lag_ms_max: i64,
    pub parked_sum: i64,
    pub parked_samples: i64,
}

impl QueueMinute {
    /// Merges the counts of another queue, or further counts of this one.
    pub fn add(&mut self, other: &QueueMinute) {
        self.push_requests += other.push_requests;
        self.push_messages += other.push_messages;
        self.pop_messages += other.pop_messages;
        self.pop_empty += other.pop_empty;
        self.ack_requests += other.ack_requests;
        self.ack_success += other.ack_success;
        self.ack_failed += other.ack_failed;
        self.transactions += other.transactions;
        self.conflated += other.conflated;
        self.partitions_created += other.partitions_created;
        self.partitions_deleted += other.partitions_deleted;
        self.lag_count += other.lag_count;
        self.lag_ms_sum += other.lag_ms_sum;
        self.lag_ms_max = self.lag_ms_max.max(other.lag_ms_max);
        self.parked_sum += other.parked_sum;
        self.parked_samples = self.parked_samples.max(other.parked_samples);
    }
}

/// The resource usage and activity of one broker during one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BrokerMinute {
    pub pid: i32,
    pub cpu_user: i64,
    pub cpu_system: i64,
    pub rss_bytes: i64,
    pub pool_size: i64,
    pub pool_idle: i64,
    pub pool_active: i64,
    pub uptime_seconds: i64,
    pub loop_lag_count: i64,
    pub loop_lag_us_sum: i64,
    pub loop_lag_us_max: i64,
    pub waiting_max: i64,
    #[serde(flatten)]
    pub totals: Operations,
    pub lag_count: i64,
    pub lag_ms_sum: i64,
    pub lag_ms_max: i64,
}

/// Operation counts of one broker, or of all brokers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, sqlx::FromRow)]
pub struct Operations {
    pub push_requests: i64,
    pub push_messages: i64,
    pub pop_requests: i64,
    pub pop_messages: i64,
    pub ack_requests: i64,
    pub ack_success: i64,
    pub ack_failed: i64,
    pub transactions: i64,
    pub dead_letters: i64,
    pub db_errors: i64,
}

impl Operations {
    pub fn add(&mut self, other: &Operations) {
        self.push_requests += other.push_requests;
        self.push_messages += other.push_messages;
        self.pop_requests += other.pop_requests;
        self.pop_messages += other.pop_messages;
        self.ack_requests += other.ack_requests;
        self.ack_success += other.ack_success;
        self.ack_failed += other.ack_failed;
        self.transactions += other.transactions;
        self.dead_letters += other.dead_letters;
        self.db_errors += other.db_errors;
    }

    /// The number of acknowledged items, whether they succeeded or failed.
    pub fn acks(&self) -> i64 {
        self.ack_success + self.ack_failed
    }
}

/// The time range of a statistics query, and the length of the intervals (buckets) into which it is divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The start of the range, inclusive.
    pub from: DateTime<Utc>,
    /// The end of the range, inclusive.
    pub to: DateTime<Utc>,
    /// The length of a bucket in minutes.
    pub minutes: i32,
}

/// The operations on one queue during one time interval, summed over all brokers.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct QueuePoint {
    pub bucket: DateTime<Utc>,
    pub queue_id: i32,
    pub queue_name: String,
    pub namespace: String,
    pub task: String,
    pub push_requests: i64,
    pub push_messages: i64,
    pub pop_messages: i64,
    pub pop_empty: i64,
    pub ack_requests: i64,
    pub ack_success: i64,
    pub ack_failed: i64,
    pub transactions: i64,
    pub conflated: i64,
    pub partitions_created: i64,
    pub partitions_deleted: i64,
    pub lag_count: i64,
    pub lag_ms_sum: i64,
    pub lag_ms_max: i64,
    pub parked: f64,
}

/// The average number of waiting long polls of one queue on one broker during one time interval.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct ParkedPoint {
    pub bucket: DateTime<Utc>,
    pub queue_name: String,
    pub broker: String,
    pub parked: f64,
}

/// The resource usage and activity of one broker during one time interval.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct BrokerPoint {
    pub bucket: DateTime<Utc>,
    pub broker: String,
    pub pid: i32,
    pub last_seen: DateTime<Utc>,
    /// This and the next six fields each hold the average, minimum, maximum and last value. CPU usage is in hundredths
    /// of a percent.
    pub cpu_user: Vec<f64>,
    pub cpu_system: Vec<f64>,
    pub rss_bytes: Vec<f64>,
    pub pool_size: Vec<f64>,
    pub pool_idle: Vec<f64>,
    pub pool_active: Vec<f64>,
    pub uptime_seconds: Vec<f64>,
    pub loop_lag_count: i64,
    pub loop_lag_us_sum: i64,
    pub loop_lag_us_max: i64,
    pub waiting_max: i64,
    #[sqlx(flatten)]
    pub totals: Operations,
    pub lag_count: i64,
    pub lag_ms_sum: i64,
    pub lag_ms_max: i64,
}

impl Store {
    /// Adds a broker's counters for one minute to the per-minute tables and the lifetime totals, in one transaction.
    /// Repeating a call with the same `write` id changes nothing, so it is safe to retry.
    pub async fn save_minute(
        &self,
        write: Uuid,
        bucket: DateTime<Utc>,
        broker: &str,
        own: &BrokerMinute,
        (queues, groups): (&[QueueMinute], &[GroupMinute]),
    ) -> StoreResult<()> {
        let mut tx = self.pool.begin().timed("saving minutes").await?;
        let key =
            json!({"bucket": bucket.to_rfc3339(), "broker": broker, "last_write": write.as_u64_pair().0.cast_signed()});
        let written = sqlx::query(sql_file!("add_broker_minute")).bind(&key).bind(json!(own)).execute(&mut *tx);
        if written.timed("saving minutes").await?.rows_affected() == 0 {
            return Ok(());
        }
        // The order matters: updating the single `queen.lifetime` row first serializes the brokers, before they all
        // update the same rows of `queen.group_minutes`.
        for (sql, rows) in [
            (sql_file!("add_queue_minutes"), json!(queues)),
            (sql_file!("add_lifetime"), json!(own.totals)),
            (ADD_GROUPS, json!(groups)),
        ] {
            sqlx::query(sql).bind(&key).bind(rows).execute(&mut *tx).timed("saving minutes").await?;
        }
        tx.commit().timed("saving minutes").await
    }

    /// Returns the queue id of each of these groups, as (group, queue).
    pub async fn group_queues(&self, groups: &[i32]) -> StoreResult<Vec<(i32, i32)>> {
        sqlx::query_as("SELECT id, queue_id FROM queen.consumer_groups WHERE id = ANY($1)")
            .bind(groups)
            .fetch_all(&self.pool)
            .timed("finding queues of groups")
            .await
    }

    /// Deletes one batch of per-minute statistics older than `seconds`. Returns whether more may remain.
    pub async fn purge_minutes(&self, seconds: f64) -> StoreResult<bool> {
        macro_rules! purge {
            ($table:literal) => {
                concat!(
                    "DELETE FROM ",
                    $table,
                    " WHERE ctid = ANY(ARRAY(SELECT ctid FROM ",
                    $table,
                    " WHERE bucket < statement_timestamp() - make_interval(secs => $1) ORDER BY bucket LIMIT $2))"
                )
            };
        }
        let (mut more, of_groups) = (false, seconds.min(f64::from(GROUP_HISTORY_DAYS) * 86_400.0));
        for (statement, seconds) in [
            (purge!("queen.queue_minutes"), seconds),
            (purge!("queen.broker_minutes"), seconds),
            (purge!("queen.group_minutes"), of_groups),
            (purge!("queen.lag_minutes"), of_groups),
        ] {
            let done = sqlx::query(statement)
                .bind(seconds)
                .bind(PURGE_ROWS)
                .execute(&self.pool)
                .timed("purging minutes")
                .await?;
            more |= done.rows_affected() >= PURGE_ROWS as u64;
        }
        Ok(more)
    }

    /// Returns operation counts per time interval and queue, oldest first. Deleted queues are left out.
    pub async fn queue_points(&self, window: &Window, filter: &QueueFilter) -> StoreResult<Vec<QueuePoint>> {
        sqlx::query_as(sql_file!("queue_points"))
            .bind(window.from)
            .bind(window.to)
            .bind(window.minutes)
            .bind(&filter.queue)
            .bind(&filter.namespace)
            .bind(&filter.task)
            .bind(POINTS_MAX)
            .bind(filter.tenant.0)
            .fetch_all(&self.pool)
            .timed("reading minutes")
            .await
    }

    /// Returns the average number of waiting long polls per time interval, queue and broker, omitting zeros.
    pub async fn parked_points(
        &self,
        tenant: TenantId,
        window: &Window,
        queue: Option<&str>,
    ) -> StoreResult<Vec<ParkedPoint>> {
        sqlx::query_as(
            "SELECT date_bin(make_interval(mins => $3), m.bucket, 'epoch') AS bucket, q.name AS queue_name, m.broker, \
               sum(m.parked_sum::float8 / greatest(m.parked_samples, 1)) / count(DISTINCT m.bucket) AS parked \
             FROM queen.queue_minutes m CROSS JOIN LATERAL (SELECT * FROM queen.queues q WHERE q.id = m.queue_id LIMIT 1) q \
             WHERE m.bucket >= date_bin(make_interval(mins => $3), $1, 'epoch') AND m.bucket <= $2 AND m.parked_sum > 0 \
               AND q.tenant = $6 AND ($4::text IS NULL OR q.name = $4) \
             GROUP BY 1, q.name, m.broker ORDER BY 1, 2, 3 LIMIT $5",
        )
        .bind(window.from)
        .bind(window.to)
        .bind(window.minutes)
        .bind(queue)
        .bind(POINTS_MAX)
        .bind(tenant.0)
        .fetch_all(&self.pool)
        .timed("reading minutes")
        .await
    }

    /// Returns resource usage and activity per time interval, for one broker or for each, oldest first.
    pub async fn broker_points(&self, window: &Window, broker: Option<&str>) -> StoreResult<Vec<BrokerPoint>> {
        sqlx::query_as(sql_file!("broker_points"))
            .bind(window.from)
            .bind(window.to)
            .bind(window.minutes)
            .bind(broker)
            .bind(POINTS_MAX)
            .fetch_all(&self.pool)
            .timed("reading minutes")
            .await
    }

    /// Returns the all-time operation counts of all brokers. Each broker adds its counts once a minute.
    pub async fn lifetime(&self) -> StoreResult<Operations> {
        let row = sqlx::query_as("SELECT * FROM queen.lifetime").fetch_optional(&self.pool).timed("lifetime").await?;
        Ok(row.unwrap_or_default())
    }

    /// Returns how many messages all brokers pushed and acknowledged in the last five recorded minutes. If a broker has
    /// already saved part of the current minute, its count for the oldest minute is scaled down, so that the total
    /// still spans five minutes.
    pub async fn recent_operations(&self) -> StoreResult<(f64, f64)> {
        sqlx::query_as(
            "WITH clock AS (SELECT date_trunc('minute', at) AS minute, extract(epoch FROM at - date_trunc('minute', at)) / 60 AS part \
               FROM (SELECT statement_timestamp() - make_interval(secs => $1) AS at) t), \
             counted AS (SELECT m.push_messages, m.ack_success, CASE WHEN m.bucket > c.minute - interval '5 minutes' THEN 1 \
                 WHEN bool_or(m.bucket = c.minute) OVER (PARTITION BY m.broker) THEN 1 - c.part ELSE 1 END AS share \
               FROM queen.broker_minutes m, clock c \
               WHERE m.bucket >= (SELECT minute - interval '5 minutes' FROM clock) AND m.bucket < now() + interval '5 minutes') \
             SELECT coalesce(sum(push_messages * share), 0)::float8, coalesce(sum(ack_success * share), 0)::float8 FROM counted",
        )
        .bind(WRITTEN_WITHIN_SECONDS)
        .fetch_one(&self.pool)
        .timed("recent operations")
        .await
    }

    /// Returns how many messages one tenant pushed and acknowledged in about the last five recorded minutes.
    pub async fn recent_operations_of(&self, tenant: TenantId) -> StoreResult<(f64, f64)> {
        sqlx::query_as(
            "SELECT coalesce(sum(m.push_messages), 0)::float8, coalesce(sum(m.ack_success), 0)::float8 \
             FROM queen.queue_minutes m CROSS JOIN LATERAL (SELECT tenant FROM queen.queues q WHERE q.id = m.queue_id LIMIT 1) q \
             WHERE m.bucket > statement_timestamp() - make_interval(secs => $1) - interval '6 minutes' \
               AND m.bucket < now() + interval '5 minutes' AND q.tenant = $2",
        )
        .bind(WRITTEN_WITHIN_SECONDS)
        .bind(tenant.0)
        .fetch_one(&self.pool)
        .timed("recent operations")
        .await
    }
}
