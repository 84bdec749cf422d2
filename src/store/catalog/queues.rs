//! Finds, creates and configures queues.

use chrono::{DateTime, Utc};
use serde_json::Value;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryScalar;
use sqlx::{Postgres, Row};
use uuid::Uuid;

use super::profile::StoredProfile;
use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::statement::sql_file;
use crate::store::{Connection, Store};

/// The factor by which the retry delay grows after each failure (queue option `retryBackoff`). It is at least 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff(pub f64);

// `Eq` is sound because `configure` rejects NaN.
impl Eq for Backoff {}

impl From<f64> for Backoff {
    fn from(factor: f64) -> Backoff {
        Backoff(factor)
    }
}

/// Messages per second, which may be a fraction (queue option `maxRatePerPartition`).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate(pub f64);

// `Eq` is sound because `configure` rejects NaN.
impl Eq for Rate {}

impl From<f64> for Rate {
    fn from(per_second: f64) -> Rate {
        Rate(per_second)
    }
}

/// The options of a queue, as they are stored in `queen.queues`.
#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct QueueOptions {
    /// A name shared by related queues. A pop can read from all queues of a namespace.
    pub namespace: String,
    /// A second name for grouping queues, like `namespace`. A pop can read from all queues of a task.
    pub task: String,
    /// The lease length in seconds for pops that specify none. Zero or less means 60.
    pub lease_time: i32,
    /// The lease length that a user has last set. See [`QueueOptions::has_declared_lease`].
    pub declared_lease_time: Option<i32>,
    /// How often a message is redelivered after a `failed` ack. One more failure dead-letters it.
    pub retry_limit: i32,
    /// The retry limit that a user has last set. See [`is_retry_limit_set`].
    pub declared_retry_limit: Option<i32>,
    /// Milliseconds before a failed message is redelivered. Zero or less means immediately.
    pub retry_delay: i32,
    /// The factor by which the retry delay grows after each failure. 1 keeps it constant.
    #[sqlx(try_from = "f64")]
    pub retry_backoff: Backoff,
    /// The longest retry delay in milliseconds, or 0 for no limit.
    pub retry_delay_max: i32,
    /// The number of deliveries without an ack after which a message is dead-lettered, or 0 for no limit.
    pub max_deliveries: i32,
    /// If false, each message has its own lease, and many consumers share a partition.
    pub ordered: bool,
    /// The most leased partitions per group, or leased messages if the queue is unordered. 0 means no limit.
    pub max_concurrency: i32,
    /// The most deliveries per group and second, or 0 for no limit.
    pub max_messages_per_second: i32,
    /// The most leased messages per group and partition of an unordered queue, or 0 for no limit.
    pub max_concurrency_per_partition: i32,
    /// The most deliveries per group, partition and second on an unordered queue, or 0 for no limit.
    #[sqlx(try_from = "f64")]
    pub max_rate_per_partition: Rate,
    /// Enables dead letters. Setting `dlq_after_max_retries` has the same effect, so either one is enough.
    pub dead_letter_queue: bool,
    pub dlq_after_max_retries: bool,
    /// Seconds before a new message may be delivered. Zero or less disables the delay.
    pub delayed_processing: i32,
    /// Seconds for which a partition collects messages before it delivers them. Zero or less disables this.
    pub window_buffer: i32,
    /// Milliseconds for which a long poll with an incomplete batch waits for more messages, from 0 to 60000.
    pub min_pop_wait_time: i32,
    /// Enables `retention_seconds` and `completed_retention_seconds`.
    pub retention_enabled: bool,
    /// The age at which messages are deleted, whether or not they were consumed.
    pub retention_seconds: i32,
    /// The age at which messages are deleted if every group has completed them.
    pub completed_retention_seconds: i32,
    /// The age at which messages are deleted, even if `retention_enabled` is false.
    pub max_wait_time_seconds: i32,
    /// Whether retention spares the newest segment of each partition that has a message for all groups.
    pub keep_last_message: bool,
    /// The time after which dead letters are deleted, or 0 to keep them.
    pub dead_letter_retention_seconds: i32,
    /// The time after which an unused consumer group is deleted, or 0 to keep it.
    pub group_expiry_seconds: i32,
    /// The stored size at which pushes are refused, or 0 for no limit.
    pub max_stored_bytes: i64,
    /// Whether payloads are encrypted before they are stored.
    pub encryption_enabled: bool,
    /// The length of the deduplication window, or 0 to disable deduplication.
    pub dedup_window_seconds: i32,
    /// If this is not empty, retention keeps messages for at least `retention_sink_hold_max_seconds`.
    pub retention_sink_hold: String,
    pub retention_sink_hold_max_seconds: i32,
    /// This option, `ttl` and `max_size` are stored and returned for compatibility, but have no effect.
    pub priority: i32,
    pub ttl: i32,
    pub max_size: i32,
}

const RETRY_LIMIT_DEFAULT: i32 = 3;

/// Whether a user has chosen a queue's retry limit. Earlier releases do not record that, so any value but the default counts.
pub fn is_retry_limit_set(limit: i32, declared: Option<i32>) -> bool {
    limit != RETRY_LIMIT_DEFAULT || declared == Some(limit)
}

impl QueueOptions {
    pub fn has_declared_retry_limit(&self) -> bool {
        is_retry_limit_set(self.retry_limit, self.declared_retry_limit)
    }

    /// Whether a user has chosen the retry limit, although its value does not show that.
    pub fn declares_default_retry_limit(&self) -> bool {
        self.retry_limit == RETRY_LIMIT_DEFAULT && self.has_declared_retry_limit()
    }

    /// Whether a user has chosen `lease_time`. That ends when an SQS request or an older broker changes it.
    pub fn has_declared_lease(&self) -> bool {
        self.lease_time > 0 && self.declared_lease_time == Some(self.lease_time)
    }

    pub fn limits_groups(&self) -> bool {
        self.max_concurrency > 0 || self.max_messages_per_second > 0
    }

    pub fn limits_partitions(&self) -> bool {
        self.max_concurrency_per_partition > 0 || self.max_rate_per_partition.0 > 0.0
    }

    /// Whether every partition waits exactly as long with these options as with `other`.
    pub fn has_same_waits(&self, other: &QueueOptions) -> bool {
        let waits = |of: &QueueOptions| {
            let limits = (of.max_concurrency_per_partition, of.max_rate_per_partition, of.max_deliveries);
            (of.ordered, of.delayed_processing, of.window_buffer, limits)
        };
        waits(self) == waits(other)
    }

    /// Whether a leased message holds a slot for which other messages may wait.
    pub fn has_slots(&self) -> bool {
        self.max_concurrency > 0 || self.max_concurrency_per_partition > 0
    }
}

impl Default for QueueOptions {
    /// The values that `configure` uses for options that a request omits.
    fn default() -> QueueOptions {
        QueueOptions {
            namespace: String::new(),
            task: String::new(),
            lease_time: 300,
            declared_lease_time: None,
            retry_limit: RETRY_LIMIT_DEFAULT,
            declared_retry_limit: None,
            retry_delay: 0,
            retry_backoff: Backoff(1.0),
            retry_delay_max: 0,
            max_deliveries: 0,
            ordered: true,
            max_concurrency: 0,
            max_messages_per_second: 0,
            max_concurrency_per_partition: 0,
            max_rate_per_partition: Rate(0.0),
            dead_letter_queue: true,
            dlq_after_max_retries: true,
            delayed_processing: 0,
            window_buffer: 0,
            min_pop_wait_time: 0,
            retention_enabled: false,
            retention_seconds: 0,
            completed_retention_seconds: 0,
            max_wait_time_seconds: 0,
            keep_last_message: false,
            dead_letter_retention_seconds: 0,
            group_expiry_seconds: 0,
            max_stored_bytes: 0,
            encryption_enabled: false,
            dedup_window_seconds: 3600,
            retention_sink_hold: String::new(),
            retention_sink_hold_max_seconds: 604_800,
            priority: 0,
            ttl: 3600,
            max_size: 0,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct QueueRow {
    #[sqlx(try_from = "i32")]
    pub id: QueueId,
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    /// The name, which is unique within the tenant.
    pub name: String,
    #[sqlx(flatten)]
    pub options: QueueOptions,
    pub created_at: DateTime<Utc>,
    /// How long the history of deliveries and acks is kept, or `None` if it is disabled.
    pub history_seconds: Option<i32>,
    /// When the queue was paused, or `None` if it is not paused.
    pub paused_at: Option<DateTime<Utc>>,
    /// The names of the consumer groups that are paused on this queue.
    pub paused_groups: Vec<String>,
    /// Whether the queue has ever been unordered, so that its cursors may need `queen.restore_order`.
    pub was_unordered: bool,
    #[sqlx(try_from = "Option<Value>")]
    pub profile: StoredProfile,
}

impl QueueRow {
    pub fn is_paused_for(&self, group: &str) -> bool {
        self.paused_at.is_some() || self.paused_groups.iter().any(|paused| paused == group)
    }

    /// Whether the group's pops lease whole partitions, with no limit or pause of their own.
    pub fn is_plain_for(&self, group: &str) -> bool {
        self.options.ordered && !self.options.limits_groups() && !self.is_paused_for(group)
    }

    pub fn qualified_name(&self) -> QueueName<&str> {
        QueueName { tenant: self.tenant, name: &self.name }
    }
}

/// Selects queues of one tenant. Each field that is set must match exactly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueFilter {
    pub tenant: TenantId,
    pub queue: Option<String>,
    pub namespace: Option<String>,
    pub task: Option<String>,
}

/// Selects the columns of [`QueueRow`].
macro_rules! select_queues {
    ($from:literal) => {
        concat!(
            "SELECT id, tenant, name, namespace, task, lease_time, retry_limit, retry_delay, dead_letter_queue, ",
            "dlq_after_max_retries, delayed_processing, window_buffer, min_pop_wait_time, retention_enabled, ",
            "retention_seconds, completed_retention_seconds, max_wait_time_seconds, encryption_enabled, ",
            "dedup_window_seconds, retention_sink_hold, retention_sink_hold_max_seconds, priority, ttl, max_size, ",
            "ordered, was_unordered, max_concurrency, max_messages_per_second, paused_groups, profile, ",
            "dead_letter_retention_seconds, group_expiry_seconds, max_stored_bytes, keep_last_message, ",
            "max_concurrency_per_partition, max_rate_per_partition, declared_lease_time, declared_retry_limit, ",
            "retry_backoff, retry_delay_max, max_deliveries, created_at, paused_at, history_seconds FROM ",
            $from
        )
    };
}

impl Store {
    pub async fn find_queues(&self, names: &[QueueName]) -> StoreResult<Vec<QueueRow>> {
        let (tenants, names) = columns(names);
        sqlx::query_as(select_queues!(
            "unnest($1::uuid[], $2::text[]) AS u (owner, called) \
             CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE tenant = u.owner AND name = u.called LIMIT 1) q"
        ))
        .bind(tenants)
        .bind(names)
        .fetch_all(&self.pool)
        .timed("finding queues")
        .await
    }

    pub async fn find_queue_by_id(&self, id: QueueId) -> StoreResult<Option<QueueRow>> {
        sqlx::query_as(select_queues!("queen.queues WHERE id = $1"))
            .bind(id.0)
            .fetch_optional(&self.pool)
            .timed("finding queues")
            .await
    }

    /// Returns those of the names whose latest deletion was that of an SQS queue.
    pub async fn deleted_sqs_queues(&self, names: &[QueueName]) -> StoreResult<Vec<QueueName>> {
        let (tenants, names) = columns(names);
        let sql = "SELECT * FROM unnest($1::uuid[], $2::text[]) AS u (tenant, name) \
             WHERE (SELECT had_profile FROM queen.deleted_queues d WHERE d.tenant = u.tenant AND d.name = u.name)";
        let rows: Vec<(Uuid, String)> =
            sqlx::query_as(sql).bind(tenants).bind(names).fetch_all(&self.pool).timed("finding queues").await?;
        Ok(rows.into_iter().map(|(tenant, name)| QueueName { tenant: TenantId(tenant), name }).collect())
    }

    /// Whether the queue with this name was encrypted at its latest deletion.
    pub async fn was_encrypted(&self, queue: QueueName<&str>) -> StoreResult<bool> {
        was_encrypted(queue).fetch_one(&self.pool).timed("finding queues").await
    }

    /// Creates the missing queues with default options, except that a deleted queue keeps its encryption. A queue named
    /// `a.b` gets the namespace `a` and the task `b`.
    /// `names` must be sorted, so that concurrent calls cannot deadlock.
    pub async fn create_queues(&self, names: &[QueueName]) -> StoreResult<()> {
        let (tenants, names) = columns(names);
        sqlx::query(
            "INSERT INTO queen.queues (tenant, name, namespace, task, encryption_enabled) \
             SELECT tenant, name, split_part(name, '.', 1), split_part(name, '.', 2), queen.was_encrypted(tenant, name) \
             FROM unnest($1::uuid[], $2::text[]) AS u (tenant, name) \
             WHERE (SELECT 1 FROM queen.queues q WHERE q.tenant = u.tenant AND q.name = u.name) IS NULL \
             ON CONFLICT (tenant, name) DO NOTHING",
        )
        .bind(tenants)
        .bind(names)
        .execute(&self.pool)
        .timed("creating queues")
        .await?;
        Ok(())
    }

    /// Creates the queue, or replaces its options with the result of `change`, which runs under the queue's row lock.
    /// Its second argument says that the queue is missing, and was encrypted when it was deleted.
    ///
    /// `change` is called again if another request creates the queue concurrently. If it returns an error, nothing is
    /// written. The error `in_flight` is returned if the queue would become ordered while it has unfinished deliveries.
    pub async fn configure_queue<E>(
        &self,
        queue: QueueName<&str>,
        change: impl Fn(Option<QueueRow>, bool) -> Result<QueueOptions, E>,
        in_flight: E,
    ) -> StoreResult<Result<QueueRow, E>> {
        loop {
            let mut tx = self.pool.begin().timed("configure").await?;
            let present = lock_queue(&mut tx, queue).await?;
            let is_there = present.is_some();
            let unordered = present.as_ref().filter(|row| !row.options.ordered).map(|row| row.id);
            let was_encrypted = !is_there && was_encrypted(queue).fetch_one(&mut *tx).timed("configure").await?;
            let o = match change(present, was_encrypted) {
                Ok(options) => options,
                Err(refused) => return Ok(Err(refused)),
            };
            if let Some(id) = unordered.filter(|_| o.ordered) {
                // This waits for running calls of `queen.take_messages`, and later ones lease nothing.
                let lock = sqlx::query("SELECT pg_advisory_xact_lock(1380404567, $1)").bind(id.0);
                lock.execute(&mut *tx).timed("configure").await?;
                let sql = "SELECT EXISTS (SELECT FROM queen.consumer_groups g WHERE g.queue_id = $1 \
                     AND (SELECT true FROM queen.deliveries WHERE queen.index_key(group_id) = g.id AND queen.index_key(due_at) IS NOT NULL LIMIT 1))";
                let has_deliveries: bool =
                    sqlx::query_scalar(sql).bind(id.0).fetch_one(&mut *tx).timed("configure").await?;
                if has_deliveries {
                    tx.rollback().timed("configure").await?;
                    return Ok(Err(in_flight));
                }
            }
            let Some(row) = write_options(&mut tx, queue, &o, is_there).await? else { continue };
            tx.commit().timed("commit of configure").await?;
            return Ok(Ok(QueueRow {
                id: QueueId(row.try_get("id").during("configure")?),
                tenant: queue.tenant,
                name: queue.name.to_owned(),
                options: o,
                profile: row.try_get::<Option<Value>, _>("profile").during("configure")?.into(),
                paused_groups: row.try_get("paused_groups").during("configure")?,
                was_unordered: row.try_get("was_unordered").during("configure")?,
                history_seconds: row.try_get("history_seconds").during("configure")?,
                paused_at: row.try_get("paused_at").during("configure")?,
                created_at: row.try_get("created_at").during("configure")?,
            }));
        }
    }
}

/// Creates the queue, or updates it if it `is_there`. Returns `None` if another transaction created it concurrently.
async fn write_options(
    tx: &mut Connection,
    queue: QueueName<&str>,
    o: &QueueOptions,
    is_there: bool,
) -> StoreResult<Option<PgRow>> {
    sqlx::query(sql_file!("write_options"))
        .bind(queue.tenant.0)
        .bind(queue.name)
        .bind(is_there)
        .bind(&o.namespace)
        .bind(&o.task)
        .bind(o.lease_time)
        .bind(o.declared_lease_time)
        .bind(o.retry_limit)
        .bind(o.declared_retry_limit)
        .bind(o.retry_delay)
        .bind(o.retry_backoff.0)
        .bind(o.retry_delay_max)
        .bind(o.max_deliveries)
        .bind(o.ordered)
        .bind(o.max_concurrency)
        .bind(o.max_messages_per_second)
        .bind(o.max_concurrency_per_partition)
        .bind(o.max_rate_per_partition.0)
        .bind(o.dead_letter_queue)
        .bind(o.dlq_after_max_retries)
        .bind(o.delayed_processing)
        .bind(o.window_buffer)
        .bind(o.min_pop_wait_time)
        .bind(o.retention_enabled)
        .bind(o.retention_seconds)
        .bind(o.completed_retention_seconds)
        .bind(o.max_wait_time_seconds)
        .bind(o.keep_last_message)
        .bind(o.dead_letter_retention_seconds)
        .bind(o.group_expiry_seconds)
        .bind(o.max_stored_bytes)
        .bind(o.encryption_enabled)
        .bind(o.dedup_window_seconds)
        .bind(&o.retention_sink_hold)
        .bind(o.retention_sink_hold_max_seconds)
        .bind(o.priority)
        .bind(o.ttl)
        .bind(o.max_size)
        .fetch_optional(tx)
        .timed("configure")
        .await
}

fn was_encrypted(queue: QueueName<&str>) -> QueryScalar<'static, Postgres, bool, PgArguments> {
    sqlx::query_scalar("SELECT queen.was_encrypted($1, $2)").bind(queue.tenant.0).bind(queue.name.to_owned())
}

/// Reads a queue and locks it against other changes, but not against pushes and pops.
pub(in crate::store) async fn lock_queue(tx: &mut Connection, queue: QueueName<&str>) -> StoreResult<Option<QueueRow>> {
    let sql = select_queues!("queen.queues WHERE tenant = $1 AND name = $2 FOR NO KEY UPDATE");
    sqlx::query_as(sql).bind(queue.tenant.0).bind(queue.name).fetch_optional(tx).timed("configure").await
}

/// Splits the names into two parallel arrays for `unnest`.
fn columns(names: &[QueueName]) -> (Vec<Uuid>, Vec<&str>) {
    names.iter().map(|queue| (queue.tenant.0, queue.name.as_str())).unzip()
}
