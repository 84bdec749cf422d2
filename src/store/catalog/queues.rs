//! Queue rows and their options.

use chrono::{DateTime, Utc};
use sqlx::Row;
use uuid::Uuid;

use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::error::{During, StoreResult, Timed};
use crate::store::{Store, StoreError};

/// The queue option `retryBackoff`: a factor of at least 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff(pub f64);

// `configure` accepts no NaN.
impl Eq for Backoff {}

impl From<f64> for Backoff {
    fn from(factor: f64) -> Backoff {
        Backoff(factor)
    }
}

/// Every stored option of a queue, as the columns hold them.
#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct QueueOptions {
    /// Label of discovery pops.
    pub namespace: String,
    /// Second label of discovery pops.
    pub task: String,
    /// Lease length in seconds when the pop sends none; `<= 0` behaves as 60.
    pub lease_time: i32,
    /// Explicit `failed` acks that are redelivered before the next one dead-letters.
    pub retry_limit: i32,
    /// Milliseconds before a charged `failed` comes back; `<= 0` at once.
    pub retry_delay: i32,
    /// Multiplies the retry delay after each charged failure; 1 keeps it constant.
    #[sqlx(try_from = "f64")]
    pub retry_backoff: Backoff,
    /// Longest retry delay in milliseconds; 0 sets no limit.
    pub retry_delay_max: i32,
    /// Deliveries without an ack after which a message is given up; 0 is off.
    pub max_deliveries: i32,
    /// With `dlq_after_max_retries`: dead-lettering is off only when both are false.
    pub dead_letter_queue: bool,
    /// See `dead_letter_queue`.
    pub dlq_after_max_retries: bool,
    /// Seconds before a message may be delivered; `<= 0` off.
    pub delayed_processing: i32,
    /// Seconds that a partition gathers before it delivers; `<= 0` off.
    pub window_buffer: i32,
    /// Milliseconds that an under-full waiting pop waits for more, 0 to 60000.
    pub min_pop_wait_time: i32,
    /// Master switch of the two windows below.
    pub retention_enabled: bool,
    /// Seconds; deletes by age alone.
    pub retention_seconds: i32,
    /// Seconds; deletes by age up to the slowest group.
    pub completed_retention_seconds: i32,
    /// Seconds; deletes by age whatever the switch says.
    pub max_wait_time_seconds: i32,
    /// Payloads are enveloped before they are stored.
    pub encryption_enabled: bool,
    /// Seconds of deduplication, 0 = off.
    pub dedup_window_seconds: i32,
    /// Stored and echoed.
    pub retention_sink_hold: String,
    /// Stored and echoed, seconds.
    pub retention_sink_hold_max_seconds: i32,
    /// Stored and echoed.
    pub priority: i32,
    /// Stored and echoed, seconds.
    pub ttl: i32,
    /// Stored and echoed.
    pub max_size: i32,
}

impl Default for QueueOptions {
    /// What `configure` gives an option that the request leaves out.
    fn default() -> QueueOptions {
        QueueOptions {
            namespace: String::new(),
            task: String::new(),
            lease_time: 300,
            retry_limit: 3,
            retry_delay: 0,
            retry_backoff: Backoff(1.0),
            retry_delay_max: 0,
            max_deliveries: 0,
            dead_letter_queue: true,
            dlq_after_max_retries: true,
            delayed_processing: 0,
            window_buffer: 0,
            min_pop_wait_time: 0,
            retention_enabled: false,
            retention_seconds: 0,
            completed_retention_seconds: 0,
            max_wait_time_seconds: 0,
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

/// One queue.
#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct QueueRow {
    /// Key.
    #[sqlx(try_from = "i32")]
    pub id: QueueId,
    /// Whose it is.
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    /// Name, unique per tenant.
    pub name: String,
    /// Options.
    #[sqlx(flatten)]
    pub options: QueueOptions,
    /// When the row was made.
    pub created_at: DateTime<Utc>,
    /// For how long deliveries and acks are remembered, if at all.
    pub history_seconds: Option<i32>,
    /// Since when pops get nothing.
    pub paused_at: Option<DateTime<Utc>>,
}

impl QueueRow {
    /// How its tenant calls it.
    pub fn called(&self) -> QueueName<&str> {
        QueueName { tenant: self.tenant, name: &self.name }
    }
}

macro_rules! select_queues {
    ($from:literal) => {
        concat!(
            "SELECT id, tenant, name, namespace, task, lease_time, retry_limit, retry_delay, dead_letter_queue, ",
            "dlq_after_max_retries, delayed_processing, window_buffer, min_pop_wait_time, retention_enabled, ",
            "retention_seconds, completed_retention_seconds, max_wait_time_seconds, encryption_enabled, ",
            "dedup_window_seconds, retention_sink_hold, retention_sink_hold_max_seconds, priority, ttl, max_size, ",
            "retry_backoff, retry_delay_max, max_deliveries, created_at, paused_at, history_seconds FROM ",
            $from
        )
    };
}

impl Store {
    /// The queues of these names that exist.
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

    /// The queue of this key.
    pub async fn find_queue_by_id(&self, id: QueueId) -> StoreResult<Option<QueueRow>> {
        sqlx::query_as(select_queues!("queen.queues WHERE id = $1"))
            .bind(id.0)
            .fetch_optional(&self.pool)
            .timed("finding queues")
            .await
    }

    /// Makes the queues that do not exist, with column defaults and labels derived from the name
    ///. `names` come sorted, so that concurrent creators never wait in a circle.
    pub async fn create_queues(&self, names: &[QueueName]) -> StoreResult<()> {
        let (tenants, names) = columns(names);
        sqlx::query(
            "INSERT INTO queen.queues (tenant, name, namespace, task) \
             SELECT tenant, name, split_part(name, '.', 1), split_part(name, '.', 2) \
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

    /// Creates the queue or overwrites its options with what `change` makes of the present ones, serialised by the
    /// row lock; asked again if somebody else creates it meanwhile.
    ///
    /// An error of `change` is handed back and nothing is written.
    pub async fn configure_queue<E>(
        &self,
        queue: QueueName<&str>,
        change: impl Fn(Option<QueueOptions>) -> Result<QueueOptions, E>,
    ) -> StoreResult<Result<QueueRow, E>> {
        loop {
            if let Some(configured) = self.configure_once(queue, &change).await? {
                return Ok(configured);
            }
        }
    }

    /// `None`: the queue was created between the look and the writing.
    async fn configure_once<E>(
        &self,
        queue: QueueName<&str>,
        change: impl Fn(Option<QueueOptions>) -> Result<QueueOptions, E>,
    ) -> StoreResult<Option<Result<QueueRow, E>>> {
        let mut tx = self.pool.begin().timed("configure").await?;
        let present: Option<QueueRow> =
            sqlx::query_as(select_queues!("queen.queues WHERE tenant = $1 AND name = $2 FOR NO KEY UPDATE"))
                .bind(queue.tenant.0)
                .bind(queue.name)
                .fetch_optional(&mut *tx)
                .timed("configure")
                .await?;
        let is_there = present.is_some();
        let o = match change(present.map(|row| row.options)) {
            Ok(options) => options,
            Err(refused) => return Ok(Some(Err(refused))),
        };
        // An existing queue proposes its own id, because the column's default would use one up.
        let row = sqlx::query(
            "INSERT INTO queen.queues (id, name, namespace, task, lease_time, retry_limit, retry_delay, \
               dead_letter_queue, dlq_after_max_retries, delayed_processing, window_buffer, min_pop_wait_time, \
               retention_enabled, retention_seconds, completed_retention_seconds, max_wait_time_seconds, \
               encryption_enabled, dedup_window_seconds, retention_sink_hold, retention_sink_hold_max_seconds, \
               priority, ttl, max_size, tenant, retry_backoff, retry_delay_max, max_deliveries) \
             OVERRIDING SYSTEM VALUE \
             VALUES (coalesce((SELECT id FROM queen.queues WHERE $23 AND tenant = $24 AND name = $1), \
                              nextval('queen.queues_id_seq')), \
               $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19, $20, \
               $21, $22, $24, $25, $26, $27) \
             ON CONFLICT (tenant, name) DO UPDATE SET (namespace, task, lease_time, retry_limit, retry_delay, \
               dead_letter_queue, dlq_after_max_retries, delayed_processing, window_buffer, min_pop_wait_time, \
               retention_enabled, retention_seconds, completed_retention_seconds, max_wait_time_seconds, \
               encryption_enabled, dedup_window_seconds, retention_sink_hold, retention_sink_hold_max_seconds, \
               priority, ttl, max_size) = ROW (excluded.namespace, excluded.task, excluded.lease_time, \
               excluded.retry_limit, excluded.retry_delay, excluded.dead_letter_queue, \
               excluded.dlq_after_max_retries, excluded.delayed_processing, excluded.window_buffer, \
               excluded.min_pop_wait_time, excluded.retention_enabled, excluded.retention_seconds, \
               excluded.completed_retention_seconds, excluded.max_wait_time_seconds, excluded.encryption_enabled, \
               excluded.dedup_window_seconds, excluded.retention_sink_hold, \
               excluded.retention_sink_hold_max_seconds, excluded.priority, excluded.ttl, excluded.max_size), \
               retry_backoff = excluded.retry_backoff, retry_delay_max = excluded.retry_delay_max, \
               max_deliveries = excluded.max_deliveries, labelled_by = excluded.labelled_by WHERE $23 \
             RETURNING id, created_at, history_seconds, paused_at",
        )
        .bind(queue.name)
        .bind(&o.namespace)
        .bind(&o.task)
        .bind(o.lease_time)
        .bind(o.retry_limit)
        .bind(o.retry_delay)
        .bind(o.dead_letter_queue)
        .bind(o.dlq_after_max_retries)
        .bind(o.delayed_processing)
        .bind(o.window_buffer)
        .bind(o.min_pop_wait_time)
        .bind(o.retention_enabled)
        .bind(o.retention_seconds)
        .bind(o.completed_retention_seconds)
        .bind(o.max_wait_time_seconds)
        .bind(o.encryption_enabled)
        .bind(o.dedup_window_seconds)
        .bind(&o.retention_sink_hold)
        .bind(o.retention_sink_hold_max_seconds)
        .bind(o.priority)
        .bind(o.ttl)
        .bind(o.max_size)
        .bind(is_there)
        .bind(queue.tenant.0)
        .bind(o.retry_backoff.0)
        .bind(o.retry_delay_max)
        .bind(o.max_deliveries)
        .fetch_optional(&mut *tx)
        .timed("configure")
        .await?;
        let Some(row) = row else { return Ok(None) };
        tx.commit().timed("commit of configure").await?;
        Ok(Some(Ok(QueueRow {
            id: QueueId(row.try_get("id").during("configure")?),
            tenant: queue.tenant,
            name: queue.name.to_owned(),
            options: o,
            history_seconds: row.try_get("history_seconds").during("configure")?,
            paused_at: row.try_get("paused_at").during("configure")?,
            created_at: row.try_get("created_at").during("configure")?,
        })))
    }
}

/// As two lists of the same length.
fn columns(names: &[QueueName]) -> (Vec<Uuid>, Vec<&str>) {
    names.iter().map(|queue| (queue.tenant.0, queue.name.as_str())).unzip()
}

/// A query result that broke an expectation of this module.
pub(crate) fn corrupt(table: &'static str, what: impl Into<String>) -> StoreError {
    StoreError::Corrupt { table, what: what.into() }.counted()
}
