//! Tracks the progress of importing an export file. Until an import is complete, its rows are stored under a temporary
//! tenant id, which equals the import's id.

use uuid::Uuid;

use super::WRITING;
use super::writer::Writer;
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::tenant_states::{begin_import, discard_import};

/// The progress of importing one export file, as stored in `queen.imports`.
#[derive(Clone, Debug, sqlx::FromRow)]
pub struct Import {
    pub id: Uuid,
    /// The first line of the file.
    pub header: String,
    /// The name to give the imported queue, or `None` if the file is the export of a whole tenant.
    pub queue: Option<String>,
    /// How many lines of the file have been imported so far.
    pub lines: i64,
    /// The checksum of the lines imported so far.
    pub checksum: i64,
    /// The number of records of each type, as a JSON object.
    pub counts: String,
    /// The stored size in bytes of the messages imported so far.
    pub bytes: i64,
    /// Whether the import has finished, so that the tenant can see its data.
    pub is_complete: bool,
}

/// The columns of [`Import`].
macro_rules! select_import {
    ($condition:literal) => {
        concat!(
            "SELECT id, header, queue, lines, checksum, counts, bytes, queue_ids IS NOT NULL AS is_complete FROM queen.imports WHERE ",
            $condition
        )
    };
}

impl Store {
    /// Returns the tenant's existing import of the file identified by `source`, or else starts the import `new`.
    pub async fn find_or_begin_import(&self, tenant: TenantId, source: &str, new: &Import) -> StoreResult<Import> {
        let mut tx = self.pool.begin().timed(WRITING).await?;
        let forget =
            "DELETE FROM queen.imports i WHERE tenant = $1 AND source = $2 AND (SELECT * FROM queen.is_obsolete(i))";
        sqlx::query(forget).bind(tenant.0).bind(source).execute(&mut *tx).timed(WRITING).await?;
        let insert = "INSERT INTO queen.imports (tenant, source, id, header, queue, lines, checksum) VALUES ($1, $2, $3, $4, $5, $6, $7) \
             ON CONFLICT (tenant, source) DO NOTHING";
        let insert = sqlx::query(insert).bind(tenant.0).bind(source).bind(new.id).bind(&new.header).bind(&new.queue);
        if insert.bind(new.lines).bind(new.checksum).execute(&mut *tx).timed(WRITING).await?.rows_affected() > 0 {
            begin_import(&mut tx, TenantId(new.id), new.id).await?;
        }
        let find = sqlx::query_as(select_import!("tenant = $1 AND source = $2")).bind(tenant.0).bind(source);
        let import = find.fetch_one(&mut *tx).timed(WRITING).await?;
        tx.commit().timed(WRITING).await?;
        Ok(import)
    }

    pub async fn find_import(&self, tenant: TenantId, id: Uuid) -> StoreResult<Option<Import>> {
        let query = sqlx::query_as(select_import!("id = $2 AND (tenant = $1) IS TRUE")).bind(tenant.0).bind(id);
        query.fetch_optional(&self.pool).timed(WRITING).await
    }

    /// Marks an incomplete import as discarded, so that its rows are deleted in the background. Returns whether there
    /// was such an import.
    pub async fn discard_import(&self, id: Uuid) -> StoreResult<bool> {
        let mut tx = self.begin_transfer(WRITING).await?;
        let was_importing = discard_import(&mut tx, TenantId(id), id).await?;
        let sql = "WITH parts AS (DELETE FROM queen.import_parts WHERE owner = $1), \
               staged AS (DELETE FROM queen.import_staged WHERE owner = $1) \
             DELETE FROM queen.imports WHERE id = $1 AND queue_ids IS NULL";
        sqlx::query(sql).bind(id).execute(&mut *tx).timed(WRITING).await?;
        tx.commit().timed(WRITING).await?;
        Ok(was_importing)
    }

    /// Discards the imports that have made no progress for a day, and forgets complete ones whose queues are gone.
    pub async fn purge_imports(&self) -> StoreResult<()> {
        let sql = "WITH parts AS (DELETE FROM queen.import_parts WHERE stored_at < now() - interval '1 day'), \
               forgotten AS (DELETE FROM queen.imports i WHERE changed_at < now() - interval '1 day' AND queue_ids IS NOT NULL \
                 AND (SELECT * FROM queen.is_obsolete(i))) \
             SELECT id FROM queen.imports WHERE changed_at < now() - interval '1 day' AND queue_ids IS NULL LIMIT 100";
        let abandoned: Vec<Uuid> = sqlx::query_scalar(sql).fetch_all(&self.pool).timed(WRITING).await?;
        for id in abandoned {
            self.discard_import(id).await?;
        }
        Ok(())
    }
}

impl Writer {
    /// Reads the progress of the running import, if it is for `tenant`. It cannot change during this transaction.
    pub async fn import(&mut self, tenant: TenantId) -> StoreResult<Option<Import>> {
        let query = sqlx::query_as(select_import!("id = $2 AND (tenant = $1) IS TRUE")).bind(tenant.0).bind(self.owner);
        query.fetch_optional(&mut *self.tx).timed(WRITING).await
    }

    /// Stores the progress of the import.
    pub async fn record_progress(&mut self, import: &Import) -> StoreResult<()> {
        let sql = "UPDATE queen.imports SET lines = $2, checksum = $3, counts = $4, bytes = $5, changed_at = clock_timestamp() \
             WHERE id = $1";
        let query = sqlx::query(sql).bind(import.id).bind(import.lines).bind(import.checksum).bind(&import.counts);
        query.bind(import.bytes).execute(&mut *self.tx).timed(WRITING).await.map(drop)
    }
}
