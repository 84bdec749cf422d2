//! Queries for the analytics routes: PostgreSQL's own statistics, samples of dead letters, partition activity, and
//! messages by age.

use chrono::{DateTime, Utc};
use serde_json::Value;
use sqlx::AssertSqlSafe;

use crate::ids::{QueueId, TenantId};
use crate::store::Store;
use crate::store::catalog::queues::QueueFilter;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// The maximum number of rows in each list of the `postgres-stats` report.
const TABLES_MAX: i64 = 200;
/// These three constants limit how many partitions and segments [`Store::messages_by_age`] reads.
const AGE_PARTITIONS_MAX: i64 = 100_000;
const AGE_SEGMENTS_PER_PARTITION_MAX: i64 = 50_000;
const AGE_SEGMENTS_MAX: i64 = 1_000_000;

/// How many partitions of a queue were written or created recently.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct QueueLiveness {
    pub queue: String,
    pub namespace: String,
    pub task: String,
    pub partitions: i64,
    pub live_1h: i64,
    pub live_24h: i64,
    pub live_7d: i64,
    pub created_24h: i64,
    pub oldest_write_at: Option<DateTime<Utc>>,
    pub newest_write_at: Option<DateTime<Utc>>,
    pub pending: i64,
}

/// The fields of a dead letter that the analytics endpoints need.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct LetterSample {
    pub reason: String,
    pub group_name: String,
    pub retry_count: i32,
    pub failed_at: DateTime<Utc>,
    pub bytes: i32,
}

/// The number of consumer groups that have subscribed to a queue.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct QueueGroups {
    pub queue_id: i32,
    pub groups: i64,
}

/// Selected rows of PostgreSQL's statistics views. Each list is a JSON array of objects.
#[derive(Clone, Debug, Default)]
pub struct DatabaseReport {
    pub database: String,
    pub cache: Value,
    pub table_cache: Value,
    pub index_cache: Value,
    pub active_queries: Value,
    pub table_sizes: Value,
    pub dead_tuples: Value,
    pub hot_updates: Value,
    pub autovacuum: Value,
    pub buffer_config: Value,
}

impl Store {
    /// Counts retained messages by commit time, in buckets of `unit`, oldest first. For very large queues, only the
    /// newest segments are counted.
    pub async fn messages_by_age(
        &self,
        filter: &QueueFilter,
        from: DateTime<Utc>,
        to: DateTime<Utc>,
        unit: &str,
    ) -> StoreResult<Vec<(DateTime<Utc>, i64)>> {
        sqlx::query_as(sql_file!("messages_by_age"))
            .bind(&filter.queue)
            .bind(&filter.namespace)
            .bind(&filter.task)
            .bind(from)
            .bind(to)
            .bind(unit)
            .bind(AGE_PARTITIONS_MAX)
            .bind(AGE_SEGMENTS_PER_PARTITION_MAX)
            .bind(AGE_SEGMENTS_MAX)
            .bind(filter.tenant.0)
            .fetch_all(&self.pool)
            .timed("counting messages by age")
            .await
    }

    /// Counts the recently written and recently created partitions of the `limit` queues that have the most partitions.
    /// It scans all partitions of those queues.
    pub async fn queue_liveness(&self, filter: &QueueFilter, limit: i64) -> StoreResult<Vec<QueueLiveness>> {
        let query = sqlx::query_as(sql_file!("queue_liveness")).bind(&filter.queue).bind(&filter.namespace);
        let query = query.bind(&filter.task).bind(limit).bind(filter.tenant.0);
        query.fetch_all(&self.pool).timed("partition liveness").await
    }

    /// The newest dead letters of a queue.
    pub async fn letter_samples(&self, queue: QueueId, limit: i64) -> StoreResult<Vec<LetterSample>> {
        let sql = "SELECT queen.reason_start(reason, 4096) AS reason, group_name, retry_count, failed_at, octet_length(payload) AS bytes \
             FROM queen.dead_letters WHERE queue_id = $1 ORDER BY failed_at DESC, id DESC LIMIT $2";
        sqlx::query_as(sql).bind(queue.0).bind(limit).fetch_all(&self.pool).timed("sampling dead letters").await
    }

    /// Counts the consumer groups that have subscribed to each queue.
    pub async fn registered_groups(&self) -> StoreResult<Vec<QueueGroups>> {
        sqlx::query_as(
            "SELECT queue_id, count(*) AS groups FROM queen.consumer_groups WHERE mode IS NOT NULL GROUP BY queue_id",
        )
        .fetch_all(&self.pool)
        .timed("counting groups")
        .await
    }

    /// Returns the start of each stored reason among the tenant's newest `sample` dead letters, with its count.
    pub async fn count_reasons(&self, tenant: TenantId, sample: i64, chars: i32) -> StoreResult<Vec<(String, i64)>> {
        let sql = "SELECT d.reason, count(*) FROM (SELECT queen.reason_start(reason, $2) AS reason FROM queen.dead_letters \
             WHERE tenant = $3 ORDER BY failed_at DESC, id DESC LIMIT $1) d GROUP BY 1";
        let query = sqlx::query_as(sql).bind(sample).bind(chars).bind(tenant.0);
        query.fetch_all(&self.pool).timed("sampling dead letters").await
    }

    /// Reads PostgreSQL's statistics for this database.
    pub async fn database_report(&self) -> StoreResult<DatabaseReport> {
        let list = async |rows: &'static str| -> StoreResult<Value> {
            let sql = AssertSqlSafe(format!("SELECT coalesce(jsonb_agg(to_jsonb(r)), '[]') FROM ({rows} LIMIT $1) r"));
            sqlx::query_scalar(sql).bind(TABLES_MAX).fetch_one(&self.pool).timed("database report").await
        };
        let database = sqlx::query_scalar("SELECT current_database()::text");
        Ok(DatabaseReport {
            database: database.fetch_one(&self.pool).timed("database report").await?,
            cache: list(
                "SELECT blks_read AS \"blocksRead\", blks_hit AS \"blocksHit\", \
                   round(blks_hit / nullif(blks_hit + blks_read, 0)::numeric, 4)::float8 AS \"hitRatio\", \
                   xact_commit AS commits, xact_rollback AS rollbacks, deadlocks, temp_bytes AS \"tempBytes\", \
                   numbackends AS connections, split_part(current_setting('server_version'), ' ', 1) AS version \
                 FROM pg_stat_database WHERE datname = current_database()",
            )
            .await?,
            table_cache: list(
                "SELECT relname AS \"table\", heap_blks_read AS \"blocksRead\", heap_blks_hit AS \"blocksHit\", \
                   round(heap_blks_hit / nullif(heap_blks_hit + heap_blks_read, 0)::numeric, 4)::float8 AS \"hitRatio\" \
                 FROM pg_statio_user_tables WHERE schemaname = 'queen' ORDER BY heap_blks_hit + heap_blks_read DESC",
            )
            .await?,
            index_cache: list(
                "SELECT relname AS \"table\", indexrelname AS \"index\", idx_blks_read AS \"blocksRead\", \
                   idx_blks_hit AS \"blocksHit\", \
                   round(idx_blks_hit / nullif(idx_blks_hit + idx_blks_read, 0)::numeric, 4)::float8 AS \"hitRatio\" \
                 FROM pg_statio_user_indexes WHERE schemaname = 'queen' ORDER BY idx_blks_hit + idx_blks_read DESC",
            )
            .await?,
            active_queries: list(
                "SELECT pid, state, round(extract(epoch FROM clock_timestamp() - query_start)::numeric, 3)::float8 \
                   AS \"durationSeconds\", wait_event_type AS \"waitEventType\", wait_event AS \"waitEvent\", \
                   left(query, 1000) AS query FROM pg_stat_activity \
                 WHERE datname = current_database() AND state = 'active' AND pid <> pg_backend_pid() \
                   AND query_start < clock_timestamp() - interval '1 second' ORDER BY query_start",
            )
            .await?,
            table_sizes: list(
                "SELECT c.relname AS \"table\", pg_total_relation_size(c.oid) AS \"totalBytes\", \
                   pg_relation_size(c.oid) AS \"tableBytes\", pg_indexes_size(c.oid) AS \"indexBytes\", \
                   c.reltuples::bigint AS \"estimatedRows\" \
                 FROM pg_class c WHERE c.relnamespace = 'queen'::regnamespace AND c.relkind = 'r' ORDER BY 2 DESC",
            )
            .await?,
            dead_tuples: list(
                "SELECT relname AS \"table\", n_live_tup AS \"live\", n_dead_tup AS \"dead\" FROM pg_stat_user_tables \
                 WHERE schemaname = 'queen' ORDER BY n_dead_tup DESC",
            )
            .await?,
            hot_updates: list(
                "SELECT relname AS \"table\", n_tup_upd AS \"updates\", n_tup_hot_upd AS \"hotUpdates\", \
                   round(n_tup_hot_upd / nullif(n_tup_upd, 0)::numeric, 4)::float8 AS \"hotRatio\" \
                 FROM pg_stat_user_tables WHERE schemaname = 'queen' ORDER BY n_tup_upd DESC",
            )
            .await?,
            autovacuum: list(
                "SELECT relname AS \"table\", last_vacuum AS \"lastVacuum\", last_autovacuum AS \"lastAutovacuum\", \
                   last_autoanalyze AS \"lastAutoanalyze\", autovacuum_count AS \"autovacuumCount\" \
                 FROM pg_stat_user_tables WHERE schemaname = 'queen' ORDER BY relname",
            )
            .await?,
            buffer_config: list(
                "SELECT name, setting, unit FROM pg_settings WHERE name IN ('shared_buffers', 'effective_cache_size', \
                   'work_mem', 'maintenance_work_mem', 'wal_buffers', 'max_wal_size') ORDER BY name",
            )
            .await?,
        })
    }
}
