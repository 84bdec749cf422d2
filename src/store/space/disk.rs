//! Statements for an embedded database whose disk is filling up. They need a superuser.

use std::sync::atomic::Ordering;

use sqlx::Executor;

use crate::store::Store;
use crate::store::error::{StoreError, StoreResult, Timed};

const DURING: &str = "database report";

/// Declares the function of `pg_freespacemap` for this session only. An installed extension would be part of every dump.
const DECLARE_FREE_SPACE: &str = "DO $$ BEGIN IF to_regprocedure('pg_temp.free_space(regclass, bigint)') IS NULL THEN \
       CREATE FUNCTION pg_temp.free_space(regclass, bigint) RETURNS smallint \
         AS '$libdir/pg_freespacemap', 'pg_freespace' LANGUAGE c STRICT; \
     END IF; END $$";

/// Samples the free space map of the tables that pushes fill. Pages that are more than half full count as full.
const REUSABLE_BYTES: &str = "SELECT coalesce(sum(f.bytes * r.pages / 256) FILTER (WHERE f.bytes >= 4096), 0)::bigint \
     FROM (SELECT id, pg_relation_size(id) / 8192 AS pages FROM pg_class c, unnest(ARRAY[c.oid, c.reltoastrelid]) AS id \
           WHERE c.oid IN ('queen.log_segments'::regclass, 'queen.log_txns'::regclass) OFFSET 0) r, \
       generate_series(0, 255) AS nth, pg_temp.free_space(r.id, r.pages * nth / 256) AS f (bytes)";

const WAL_SINCE_CHECKPOINT: &str =
    "SELECT (pg_current_wal_insert_lsn() - redo_lsn)::bigint FROM pg_control_checkpoint()";

const PUBLISH_FULL: &str = "WITH cleared AS (DELETE FROM queen.system_state WHERE key = 'disk_full' AND NOT $1) \
     INSERT INTO queen.system_state (key, value) SELECT 'disk_full', '{}' WHERE $1 ON CONFLICT DO NOTHING";

impl Store {
    /// Estimates the space inside the tables that new messages can use.
    pub async fn reusable_bytes(&self) -> StoreResult<i64> {
        let mut connection = self.claims.checkout().timed(DURING).await?;
        connection.execute(DECLARE_FREE_SPACE).timed(DURING).await?;
        sqlx::query_scalar(REUSABLE_BYTES).fetch_one(&mut connection).timed(DURING).await
    }

    /// Tells `queen.push` whether to refuse messages.
    pub async fn publish_disk_full(&self, is_full: bool) -> StoreResult<()> {
        sqlx::query(PUBLISH_FULL).bind(is_full).execute(&self.pool).timed(DURING).await.map(drop)
    }

    /// Sets the disk space that [`Store::admit_copy`] may hand out until the next call.
    pub fn set_copy_budget(&self, bytes: i64) {
        self.copy_budget.store(bytes, Ordering::Relaxed);
    }

    /// Reserves disk space for a dead letter or for message history, or fails as PostgreSQL does on a full disk. Call it
    /// before the write joins a statement that other requests share.
    pub fn admit_copy(&self, bytes: usize) -> StoreResult<()> {
        const ROW_BYTES: i64 = 1024;
        // The table and the WAL each need the space. It counts twice, because the next sample may still miss the write.
        let needed = 2 * (bytes as i64 + ROW_BYTES);
        let take = |left: i64| (left >= needed).then(|| left - 2 * needed);
        self.copy_budget.try_update(Ordering::Relaxed, Ordering::Relaxed, take).map(drop).map_err(|_| {
            let why =
                "the database's disk is too full for dead letters and history; delete messages or free disk space";
            StoreError::Refused { sqlstate: "53100".to_owned(), source: sqlx::Error::InvalidArgument(why.to_owned()) }
        })
    }

    /// Sets the amount of WAL at which [`Store::limit_wal`] forces a checkpoint. 0 means never.
    pub fn set_wal_budget(&self, bytes: i64) {
        self.wal_budget.store(bytes, Ordering::Relaxed);
    }

    /// While the disk is almost full, waits for a checkpoint if one is needed to recycle the WAL. Call it before each
    /// step of a large deletion, which can write as much WAL as it deletes data, faster than PostgreSQL recycles it.
    pub async fn limit_wal(&self) {
        let budget = self.wal_budget.load(Ordering::Relaxed);
        if budget > 0
            && let Err(error) = self.checkpoint_after(budget).await
        {
            tracing::debug!(%error, "could not force a checkpoint");
        }
    }

    async fn checkpoint_after(&self, budget: i64) -> StoreResult<()> {
        let written: i64 = sqlx::query_scalar(WAL_SINCE_CHECKPOINT).fetch_one(&self.pool).timed(DURING).await?;
        if written > budget {
            self.pool.execute("CHECKPOINT").timed(DURING).await?;
        }
        Ok(())
    }
}
