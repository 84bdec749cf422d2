//! The estimated sizes of the queues that have `maxStoredBytes`, which all brokers and `queen.push` share.

use uuid::Uuid;

use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

const DURING: &str = "summing sizes";
const TIMERS_PER_PAGE: i64 = 5_000;

const LIMITED_QUEUES: &str = "SELECT q.tenant, q.name, q.max_stored_bytes, coalesce(( \
       SELECT measured_bytes + CASE WHEN counts_from < now() THEN accepted_bytes - accepted_before ELSE 0 END \
       FROM queen.queue_usage WHERE queue_id = q.id), 0) AS bytes \
     FROM queen.queues q WHERE q.max_stored_bytes > 0";

/// A timer has about the overhead of a segment.
const TIMER_PAGE: &str = "SELECT count(*), queen.stored_bytes(coalesce(sum(bytes), 0), count(*), 0), max(key) FROM ( \
       SELECT key, octet_length(payload) + coalesce(octet_length(headers), 0) + 20 AS bytes FROM queen.timers \
       WHERE tenant = $1 AND queue = $2 AND key > $3 ORDER BY key LIMIT $4) t";

/// The last condition keeps a slow measurement from replacing one that began later.
const SAVE: &str = "UPDATE queen.queue_usage \
     SET accepted_before = $2, changes = $3, measured_bytes = $4, timers = $5, measured_at = now(), \
       counts_from = measured_at + interval '4 seconds' \
     WHERE queue_id = $1 AND $2 BETWEEN accepted_before AND accepted_bytes";

#[derive(Debug, sqlx::FromRow)]
pub struct LimitedQueue {
    #[sqlx(try_from = "Uuid")]
    pub tenant: TenantId,
    pub name: String,
    pub max_stored_bytes: i64,
    pub bytes: i64,
}

/// A queue to measure, with its counters from before the measurement.
#[derive(Debug, sqlx::FromRow)]
pub struct Measurement {
    #[sqlx(try_from = "i32")]
    pub id: QueueId,
    tenant: Uuid,
    name: String,
    changes: i64,
    accepted_bytes: i64,
}

impl Store {
    pub async fn limited_queues(&self) -> StoreResult<Vec<LimitedQueue>> {
        sqlx::query_as(LIMITED_QUEUES).fetch_all(&self.claims).timed("reading limits").await
    }

    pub async fn add_accepted_bytes(&self, accepted: &[(QueueName<&str>, i64)]) -> StoreResult<()> {
        let (tenants, names): (Vec<Uuid>, Vec<&str>) =
            accepted.iter().map(|(queue, _)| (queue.tenant.0, queue.name)).unzip();
        let bytes: Vec<i64> = accepted.iter().map(|(_, bytes)| *bytes).collect();
        let query = sqlx::query(sql_file!("add_accepted_bytes")).bind(tenants).bind(names).bind(bytes);
        query.execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Makes retention check the full queues again whose slowest group has moved.
    pub async fn recheck_full_queues(&self) -> StoreResult<()> {
        sqlx::query(sql_file!("recheck_full_queues")).execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Returns the cheapest measurement first.
    pub async fn take_due_measurements(&self) -> StoreResult<Vec<Measurement>> {
        sqlx::query_as(sql_file!("take_due_measurements")).fetch_all(&self.claims).timed(DURING).await
    }

    /// Returns the number and the size of the queue's timers.
    pub async fn measure_timers(&self, queue: &Measurement) -> StoreResult<(i64, i64)> {
        self.sum_timers(queue.tenant, &queue.name).await
    }

    /// Returns the size of the timers in a tenant's SQS queues. They hold the delayed messages.
    pub async fn delayed_send_bytes(&self, tenant: TenantId) -> StoreResult<i64> {
        let sql = "SELECT name FROM queen.queues q WHERE tenant = $1 AND profile IS NOT NULL \
             AND (SELECT key FROM queen.timers WHERE tenant = $1 AND queue = q.name ORDER BY key DESC LIMIT 1) IS NOT NULL";
        let queues: Vec<String> = sqlx::query_scalar(sql).bind(tenant.0).fetch_all(&self.pool).timed(DURING).await?;
        let mut bytes = 0;
        for queue in queues {
            bytes += self.sum_timers(tenant.0, &queue).await?.1;
        }
        Ok(bytes)
    }

    async fn sum_timers(&self, tenant: Uuid, queue: &str) -> StoreResult<(i64, i64)> {
        let (mut timers, mut bytes, mut after) = (0, 0, Some(String::new()));
        while let Some(key) = after {
            let query = sqlx::query_as(TIMER_PAGE).bind(tenant).bind(queue).bind(key).bind(TIMERS_PER_PAGE);
            let (rows, size, last): (i64, i64, Option<String>) = query.fetch_one(&self.pool).timed(DURING).await?;
            timers += rows;
            bytes += size;
            after = last.filter(|_| rows == TIMERS_PER_PAGE);
        }
        Ok((timers, bytes))
    }

    pub async fn save_measurement(&self, queue: &Measurement, bytes: i64, timers: i64) -> StoreResult<()> {
        let query = sqlx::query(SAVE).bind(queue.id.0).bind(queue.accepted_bytes).bind(queue.changes);
        query.bind(bytes).bind(timers).execute(&self.claims).timed(DURING).await.map(drop)
    }
}
