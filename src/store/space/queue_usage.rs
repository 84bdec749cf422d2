//! The estimated sizes of the queues that have `maxStoredBytes`, which all brokers and `queen.push` share.

use uuid::Uuid;

use crate::ids::{QueueId, QueueName, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const DURING: &str = "summing sizes";
const TIMERS_PER_PAGE: i64 = 5_000;

const LIMITED_QUEUES: &str = "SELECT q.tenant, q.name, q.max_stored_bytes, coalesce(( \
       SELECT measured_bytes + CASE WHEN counts_from < now() THEN accepted_bytes - accepted_before ELSE 0 END \
       FROM queen.queue_usage WHERE queue_id = q.id), 0) AS bytes \
     FROM queen.queues q WHERE q.max_stored_bytes > 0";

/// Adds the bytes that this broker and the SQL functions have accepted, and creates the missing rows.
const ADD_ACCEPTED: &str = "WITH intake AS (DELETE FROM queen.queue_intake WHERE ctid = ANY (ARRAY( \
         SELECT ctid FROM queen.queue_intake LIMIT 200000 FOR UPDATE SKIP LOCKED)) RETURNING queue_id, bytes) \
     INSERT INTO queen.queue_usage AS u (queue_id, accepted_bytes) \
     SELECT queue_id, sum(bytes) FROM (TABLE intake \
       UNION ALL SELECT q.id, a.bytes FROM unnest($1::uuid[], $2::text[], $3::bigint[]) AS a (tenant, name, bytes), \
         LATERAL (SELECT id FROM queen.queues WHERE tenant = a.tenant AND name = a.name OFFSET 0) q \
       UNION ALL SELECT q.id, 0 FROM queen.queues q \
         WHERE q.max_stored_bytes > 0 AND (SELECT 1 FROM queen.queue_usage WHERE queue_id = q.id) IS NULL) a \
     GROUP BY queue_id ORDER BY queue_id \
     ON CONFLICT (queue_id) DO UPDATE SET accepted_bytes = u.accepted_bytes + excluded.accepted_bytes, \
       counts_from = least(CASE WHEN u.accepted_bytes > u.accepted_before THEN u.counts_from END, excluded.counts_from)";

/// Takes the queues that are due for a measurement, and deletes the rows of queues that no longer have a limit.
///
/// A measurement costs about 5 µs per row. The interval is a multiple of that cost: a small one if pushes may be
/// refused wrongly, and a large one if the result is unlikely to matter. An unchanged queue below its limit is never due.
/// An unchanged full one is due daily, or sooner if it has timers, whose cancellation the statistics do not show.
const TAKE_DUE: &str = "WITH unlimited AS (DELETE FROM queen.queue_usage WHERE queue_id = ANY (ARRAY( \
         SELECT queue_id FROM queen.queue_usage u \
         WHERE (SELECT max_stored_bytes > 0 FROM queen.queues WHERE id = u.queue_id) IS NOT TRUE FOR UPDATE SKIP LOCKED))), \
     due AS MATERIALIZED ( \
       SELECT q.id, q.tenant, q.name, e.changes, e.cost FROM queen.queue_usage u \
       CROSS JOIN LATERAL (SELECT * FROM queen.queues WHERE id = u.queue_id OFFSET 0) q \
       LEFT JOIN LATERAL (SELECT * FROM queen.stats WHERE queue_id = u.queue_id OFFSET 0) s ON true \
       CROSS JOIN LATERAL (SELECT u.accepted_bytes - u.accepted_before AS added, coalesce(s.appended + s.evicted, 0) AS changes, \
         (coalesce(s.segments + s.partitions, 0) + u.timers + 400) * 5e-6::float8 AS cost) e \
       CROSS JOIN LATERAL (SELECT u.measured_bytes + e.added >= q.max_stored_bytes AS is_full, \
         e.added > 0 OR u.changes IS DISTINCT FROM e.changes AS has_changed) f \
       CROSS JOIN LATERAL (SELECT CASE WHEN f.is_full AND f.has_changed THEN 4 \
         WHEN u.changes IS NULL OR e.added >= q.max_stored_bytes / 10 THEN 20 ELSE 1000 END AS factor) w \
       WHERE q.max_stored_bytes > 0 AND NOT q.fenced AND (f.has_changed OR f.is_full AND (u.timers > 0 \
           OR u.measured_at < now() - interval '1 day')) \
         AND u.measured_at NOT BETWEEN now() - make_interval(secs => greatest(e.cost * w.factor, 0.5)) AND clock_timestamp() \
       ORDER BY w.factor, u.measured_at LIMIT 32 FOR UPDATE OF u SKIP LOCKED), \
     taken AS (UPDATE queen.queue_usage u SET measured_at = now() FROM due d WHERE u.queue_id = ANY (ARRAY[d.id]) \
       RETURNING d.*, u.accepted_bytes) \
     SELECT id, tenant, name, changes, accepted_bytes FROM taken ORDER BY cost";

const TIMER_PAGE: &str = "SELECT count(*), coalesce(sum(bytes), 0)::bigint, max(key) FROM ( \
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
        sqlx::query(ADD_ACCEPTED)
            .bind(tenants)
            .bind(names)
            .bind(bytes)
            .execute(&self.claims)
            .timed(DURING)
            .await
            .map(drop)
    }

    /// Returns the cheapest measurement first.
    pub async fn take_due_measurements(&self) -> StoreResult<Vec<Measurement>> {
        sqlx::query_as(TAKE_DUE).fetch_all(&self.claims).timed(DURING).await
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
