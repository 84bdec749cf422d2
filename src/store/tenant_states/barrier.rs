//! Finds the unfinished writes that a tenant move must wait for: open transactions, SQL pushes and disk spools.

use uuid::Uuid;

use super::DURING;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// An open transaction that may write a tenant's rows.
#[derive(Clone, Debug, PartialEq, Eq, sqlx::FromRow)]
pub struct OpenWriter {
    /// The virtual transaction id from `pg_locks`.
    pub transaction: String,
    /// The server process, or `None` for a prepared transaction.
    pub pid: Option<i32>,
    /// Whether the transaction has called a function such as `queen.push` or `queen.ack` for this tenant.
    pub is_application: bool,
}

/// A row of `queen.spools`, which describes one broker's disk spool.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct SpoolRow {
    /// The spool's id, which is also stored in its directory.
    pub id: Uuid,
    /// The broker process that last used the spool.
    pub broker_id: Uuid,
    pub broker_name: String,
    /// The spool's directory on that broker's machine.
    pub directory: String,
}

/// A spool whose broker has stopped, or cannot reach the database.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct AbandonedSpool {
    #[sqlx(flatten)]
    pub row: SpoolRow,
    /// The number of messages that the broker last reported. It may have spooled more since.
    pub pending: i64,
}

/// The facts about a cell that are checked before a tenant is moved to or from it.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct CellFacts {
    /// Whether the tenant has any queues, keys, timers, stream queries or unprocessed SQL pushes in this cell.
    pub has_data: bool,
    /// Whether a bulk replay or deletion of the tenant's dead letters, or a redrive task, is still running.
    pub has_letter_job: bool,
    /// Whether one of the tenant's queues or partitions is still being erased.
    pub has_erasure: bool,
    /// Whether a standby could be promoted without the latest commits.
    pub has_only_asynchronous_standbys: bool,
}

const CELL_FACTS: &str = "SELECT EXISTS (SELECT FROM queen.queues WHERE tenant = $1) OR EXISTS (SELECT FROM queen.kv WHERE tenant = $1) \
         OR EXISTS (SELECT FROM queen.timers WHERE tenant = $1) OR EXISTS (SELECT FROM queen.stream_queries WHERE tenant = $1) \
           OR (SELECT * FROM queen.has_staged_rows($1)) AS has_data, \
       EXISTS (SELECT FROM queen.letter_jobs WHERE tenant = $1 AND (ended_at IS NULL) IS TRUE) \
         OR EXISTS (SELECT FROM queen.move_tasks WHERE tenant = $1 AND (due_at IS NOT NULL) IS TRUE) AS has_letter_job, \
     EXISTS (SELECT FROM queen.erasures WHERE phase IN ('sources', 'log', 'message') AND (tenant = $1) IS TRUE) AS has_erasure, \
       current_setting('synchronous_standby_names') = '' AND EXISTS (SELECT FROM pg_stat_replication) AS has_only_asynchronous_standbys";

impl Store {
    /// Lists the open transactions that may write the tenant's rows. A transaction is left out if it has only called
    /// functions like `queen.push` for other tenants.
    pub async fn open_writers(&self, tenant: TenantId) -> StoreResult<Vec<OpenWriter>> {
        sqlx::query_as(sql_file!("open_writers")).bind(tenant.0).fetch_all(&self.pool).timed(DURING).await
    }

    /// Whether the tenant has pushes, timer changes or dead letters from SQL that no broker has processed yet.
    pub async fn has_staged_rows(&self, tenant: TenantId) -> StoreResult<bool> {
        sqlx::query_scalar("SELECT * FROM queen.has_staged_rows($1)")
            .bind(tenant.0)
            .fetch_one(&self.pool)
            .timed(DURING)
            .await
    }

    pub async fn cell_facts(&self, tenant: TenantId) -> StoreResult<CellFacts> {
        sqlx::query_as(CELL_FACTS).bind(tenant.0).fetch_one(&self.pool).timed(DURING).await
    }

    /// Inserts or updates a spool's row in `queen.spools`. `confirmed` identifies the tenant moves that need not wait
    /// for this spool, because it has no messages of their tenant. Each id is that of a move's write pause.
    pub async fn record_spool(&self, spool: &SpoolRow, confirmed: &[Uuid]) -> StoreResult<()> {
        let sql = "INSERT INTO queen.spools (id, broker_id, broker_name, directory, confirmed) VALUES ($1, $2, $3, $4, $5) \
             ON CONFLICT (id) DO UPDATE SET (broker_id, broker_name, directory, confirmed) = ($2, $3, $4, $5)";
        let query =
            sqlx::query(sql).bind(spool.id).bind(spool.broker_id).bind(&spool.broker_name).bind(&spool.directory);
        query.bind(confirmed).execute(&self.pool).timed(DURING).await.map(drop)
    }

    pub async fn set_spool_pending(&self, id: Uuid, pending: u64) -> StoreResult<()> {
        let query = sqlx::query("UPDATE queen.spools SET pending = $2 WHERE id = $1 AND pending <> $2");
        query.bind(id).bind(pending as i64).execute(&self.claims).timed(DURING).await.map(drop)
    }

    /// Whether a spool other than `own` had messages at its last report.
    pub async fn has_other_spooled(&self, own: Uuid) -> StoreResult<bool> {
        let sql = "SELECT EXISTS (SELECT FROM queen.spools WHERE pending > 0 AND id <> $1)";
        sqlx::query_scalar(sql).bind(own).fetch_one(&self.pool).timed(DURING).await
    }

    /// Deletes a spool's row from `queen.spools`. Returns whether it existed.
    pub async fn delete_spool_record(&self, id: Uuid) -> StoreResult<bool> {
        let deleted = sqlx::query("DELETE FROM queen.spools WHERE id = $1").bind(id).execute(&self.pool);
        Ok(deleted.timed(DURING).await?.rows_affected() > 0)
    }

    /// Lists the spools that may still have messages of a tenant that is being moved. The move has paused the tenant's
    /// writes, and `hold` is the id of that pause.
    pub async fn unconfirmed_spools(&self, hold: Uuid) -> StoreResult<Vec<SpoolRow>> {
        let sql = "SELECT id, broker_id, broker_name, directory FROM queen.spools WHERE $1 <> ALL (confirmed) ORDER BY id LIMIT 20";
        sqlx::query_as(sql).bind(hold).fetch_all(&self.pool).timed(DURING).await
    }

    /// The spools whose brokers have not been seen for ten seconds, the fullest first.
    pub async fn abandoned_spools(&self) -> StoreResult<Vec<AbandonedSpool>> {
        let sql = "SELECT id, broker_id, broker_name, directory, pending FROM queen.spools s WHERE (SELECT 1 FROM queen.brokers b \
             WHERE b.id = s.broker_id AND b.last_seen > clock_timestamp() - interval '10 seconds') IS NULL ORDER BY pending DESC, id LIMIT 20";
        sqlx::query_as(sql).fetch_all(&self.pool).timed(DURING).await
    }
}
