//! The transaction that writes one chunk of the records of an import or a tenant move.

use sqlx::AssertSqlSafe;
use uuid::Uuid;

use super::WRITING;
use super::digests::Filter;
use super::kinds::{Kind, STREAM_STATE};
use crate::ids::{IdSpace, TenantId};
use crate::store::error::{StoreResult, Timed};
use crate::store::tenant_states::lock_import;
use crate::store::{Store, Transaction};

/// Moves the sequence of key versions past `$1`. The gap allows for the versions that writers draw meanwhile.
const RAISE_KEY_VERSIONS: &str =
    "SELECT setval('queen.kv_versions', $1 + 1000000) FROM queen.kv_versions WHERE last_value <= $1";

/// Where an import stores its data.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    pub tenant: TenantId,
    /// The name to give the queue when a single queue is imported. `None` keeps the names from the file.
    pub queue: Option<&'a str>,
    /// Whether the file was exported from this tenant.
    pub is_source_tenant: bool,
    /// Whether `queue` differs from the name in the file.
    pub is_renamed: bool,
}

/// A transaction with the exclusive right to write the data of a tenant being imported. Dropping it rolls back.
#[derive(Debug)]
pub struct Writer {
    pub(super) tx: Transaction,
    /// The tenant id under which the rows are stored.
    pub(super) tenant: TenantId,
    /// The id of the import or move.
    pub(super) owner: Uuid,
    pub(super) ids: IdSpace,
}

impl Store {
    /// Begins a transaction to write imported records, after the tenant's previous one has ended. Returns `None` if the
    /// import or move `owner` is no longer importing this tenant.
    pub async fn begin_writing(&self, tenant: TenantId, owner: Uuid) -> StoreResult<Option<Writer>> {
        let mut tx = self.begin_transfer(WRITING).await?;
        let is_importing = lock_import(&mut tx, tenant, owner).await?;
        Ok(is_importing.then(|| Writer { tx, tenant, owner, ids: self.ids() }))
    }
}

impl Writer {
    /// Inserts or replaces the records of a JSON array. Returns how many it has written: a record is left out if it is
    /// invalid, or if it refers to a record that does not exist.
    pub async fn upsert(&mut self, kind: &Kind, records: &str) -> StoreResult<usize> {
        if *kind == STREAM_STATE {
            return self.upsert_stream_state(records).await;
        }
        let query = sqlx::query(AssertSqlSafe(kind.upsert())).bind(self.tenant.0).bind(records);
        Ok(query.execute(&mut *self.tx).timed(WRITING).await?.rows_affected() as usize)
    }

    /// Deletes the records that match `filter`, except those whose key hash is in `keep`.
    pub async fn prune(&mut self, kind: &Kind, filter: Filter<'_>, keep: &[i64]) -> StoreResult<()> {
        let query = sqlx::query(AssertSqlSafe(kind.prune(filter))).bind(self.tenant.0).bind(None::<&str>);
        let rows =
            query.bind(filter.bitmap()).bind(filter.names()).bind(keep).fetch_all(&mut *self.tx).timed(WRITING).await?;
        if *kind == STREAM_STATE { self.count_shards(&rows).await } else { Ok(()) }
    }

    /// Runs a query that returns an error message about an import, or NULL.
    pub(super) async fn describe(&mut self, sql: String, to: Destination<'_>) -> StoreResult<Option<String>> {
        let query = sqlx::query_scalar(AssertSqlSafe(sql)).bind(self.tenant.0).bind(to.tenant.0).bind(to.queue);
        query.fetch_one(&mut *self.tx).timed(WRITING).await
    }

    /// The names of the queues that encrypt their payloads, sorted.
    pub async fn encrypting_queues(&mut self) -> StoreResult<Vec<String>> {
        let sql = "SELECT name FROM queen.queues WHERE tenant = $1 AND encryption_enabled ORDER BY name";
        sqlx::query_scalar(sql).bind(self.tenant.0).fetch_all(&mut *self.tx).timed(WRITING).await
    }

    /// The highest version that a key of any tenant has had.
    pub async fn last_key_version(&mut self) -> StoreResult<i64> {
        sqlx::query_scalar("SELECT last_value FROM queen.kv_versions").fetch_one(&mut *self.tx).timed(WRITING).await
    }

    /// Makes all later key versions and fencing tokens higher than `version`. A rollback does not undo this.
    pub async fn raise_key_versions(&mut self, version: i64) -> StoreResult<()> {
        // Without the lock, a concurrent import with a lower version could set the sequence back. Rolling back to the
        // savepoint releases the lock immediately, and keeps the sequence's new value.
        let statements = [
            sqlx::query("SAVEPOINT versions"),
            sqlx::query("SELECT pg_advisory_xact_lock(hashtext('queen.kv_versions'))"),
            sqlx::query(RAISE_KEY_VERSIONS).bind(version),
            sqlx::query("ROLLBACK TO SAVEPOINT versions"),
            sqlx::query("RELEASE SAVEPOINT versions"),
        ];
        for statement in statements {
            statement.execute(&mut *self.tx).timed(WRITING).await?;
        }
        Ok(())
    }

    /// Stores one part of an import chunk that is too large for one request. Returns the bytes of all stored parts.
    pub async fn store_part(&mut self, upload: i64, number: i32, bytes: &[u8]) -> StoreResult<i64> {
        let sql = "WITH stored AS (INSERT INTO queen.import_parts (owner, upload, number, bytes) VALUES ($1, $2, $3, $4) \
               ON CONFLICT (owner, upload, number) DO UPDATE SET bytes = excluded.bytes) \
             SELECT coalesce(sum(octet_length(bytes)), 0) + octet_length($4) FROM queen.import_parts \
             WHERE owner = $1 AND (upload, number) <> ($2, $3)";
        let query = sqlx::query_scalar(sql).bind(self.owner).bind(upload).bind(number).bind(bytes);
        query.fetch_one(&mut *self.tx).timed(WRITING).await
    }

    /// Deletes all uploaded parts of this import's chunks. A chunk that is being uploaded concurrently must be resent.
    pub async fn delete_parts(&mut self) -> StoreResult<()> {
        let query = sqlx::query("DELETE FROM queen.import_parts WHERE owner = $1").bind(self.owner);
        query.execute(&mut *self.tx).timed(WRITING).await.map(drop)
    }

    pub async fn commit(self) -> StoreResult<()> {
        self.tx.commit().timed(WRITING).await
    }
}

impl Store {
    /// Returns the total bytes of the parts that were uploaded for one chunk of an import.
    pub async fn parts_size(&self, owner: Uuid, upload: i64) -> StoreResult<i64> {
        let sql =
            "SELECT coalesce(sum(octet_length(bytes)), 0) FROM queen.import_parts WHERE owner = $1 AND upload = $2";
        sqlx::query_scalar(sql).bind(owner).bind(upload).fetch_one(&self.pool).timed(WRITING).await
    }

    /// Returns one chunk of an import, by concatenating its uploaded parts.
    pub async fn joined_parts(&self, owner: Uuid, upload: i64) -> StoreResult<Vec<u8>> {
        let sql = "SELECT coalesce(string_agg(bytes, '' ORDER BY number), '') FROM queen.import_parts WHERE owner = $1 AND upload = $2";
        sqlx::query_scalar(sql).bind(owner).bind(upload).fetch_one(&self.pool).timed(WRITING).await
    }
}
