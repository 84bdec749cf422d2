//! The long transaction, and the sizes of the tables beside it.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use sqlx::postgres::PgConnection;

use crate::sample::Sampler;

/// The snapshot is what `pg_dump` or a report holds. The transaction id is what a long write holds in addition.
const BEGIN: &str = "SET idle_in_transaction_session_timeout = 0; BEGIN ISOLATION LEVEL REPEATABLE READ";
const TAKE_ID: &str = "SELECT pg_backend_pid() FROM pg_current_xact_id()";
const AGE: &str = "SELECT age(backend_xmin) FROM pg_stat_activity \
    WHERE pid = $1 AND backend_xmin IS NOT NULL AND backend_xid IS NOT NULL";
/// Hot tables are recognized by their statistics and not by name, so that the same rule applies to every peer and schema version.
const TABLES: &str = "SELECT schemaname || '.' || relname, coalesce(pg_total_relation_size(relid), 0), n_dead_tup, \
    2 * (n_tup_upd + n_tup_del) > n_tup_ins FROM pg_stat_user_tables WHERE n_tup_ins + n_tup_upd > 0";

/// One table that has been written to.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct TableSize {
    /// With its indexes and TOAST data.
    pub bytes: i64,
    pub dead_rows: i64,
    /// Its rows are updated or deleted more than half as often as they are inserted.
    pub hot: bool,
}

/// One connection that measures, and one that holds the transaction.
pub struct Database {
    observer: PgConnection,
    holder: PgConnection,
    /// The holder's backend, while its transaction is open.
    open_in: Option<i32>,
}

impl Database {
    pub async fn connect(sampler: &Sampler) -> Result<Database> {
        Ok(Database { observer: sampler.connect().await?, holder: sampler.connect().await?, open_in: None })
    }

    /// Fails unless this is the database of the broker: a transaction in another one would have no effect.
    pub async fn expect_queue(&mut self, name: &str) -> Result<()> {
        let found = sqlx::query("SELECT FROM queen.queues WHERE name = $1").bind(name);
        let found = found.fetch_optional(&mut self.observer).await.context("this is not the broker's database")?;
        ensure!(found.is_some(), "the database does not have the queue {name}; check --database-url and DATABASE_URL");
        Ok(())
    }

    pub async fn begin(&mut self) -> Result<()> {
        sqlx::raw_sql(BEGIN).execute(&mut self.holder).await.context("begin the long transaction")?;
        self.open_in = Some(sqlx::query_scalar(TAKE_ID).fetch_one(&mut self.holder).await?);
        Ok(())
    }

    pub async fn commit(&mut self) -> Result<()> {
        sqlx::raw_sql("COMMIT").execute(&mut self.holder).await.context("end the long transaction")?;
        self.open_in = None;
        Ok(())
    }

    /// The number of transactions since the open one took its snapshot. Fails if the server has ended it.
    pub async fn snapshot_age(&mut self) -> Result<Option<i32>> {
        let Some(pid) = self.open_in else { return Ok(None) };
        let age = sqlx::query_scalar(AGE).bind(pid).fetch_optional(&mut self.observer).await?;
        age.context("the long transaction ended early").map(Some)
    }

    pub async fn tables(&mut self) -> Result<BTreeMap<String, TableSize>> {
        let rows: Vec<(String, i64, i64, bool)> =
            sqlx::query_as(TABLES).fetch_all(&mut self.observer).await.context("read the table sizes")?;
        Ok(rows.into_iter().map(|(name, bytes, dead_rows, hot)| (name, TableSize { bytes, dead_rows, hot })).collect())
    }
}
