//! Locks and lookups for the rows that clients address by name: key-value entries, timers and stream state.
//!
//! Their tables have no unique indexes. Before a transaction inserts a row, it must lock the name and check that no row
//! has it.
//!
//! A lookup reads a name's row versions from newest to oldest, and stops at the first visible one. If the name was
//! deleted, none is visible, and the lookup would read them all. While vacuum is blocked, deletions are therefore
//! recorded in `queen.deleted_names`, which tells lookups where to stop (`docs/internals/decisions/storage.md`).
//!
//! The stopping point is `row_id`, a sequence number at the end of each row's index key. The table is emptied once
//! vacuum can work again. `functions/names.sql` has the lookups.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::{Connection, Store};

/// The advisory lock for one key-value entry, timer or piece of stream state. It is identified by a hash of the name. A
/// hash collision only causes extra waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameLock {
    pub number: i64,
    tenant: TenantId,
}

impl NameLock {
    /// Hashes a name to its advisory lock key. Brokers of all versions must get the same key, so never change this
    /// hash.
    pub fn of(kind: &str, tenant: TenantId, name: [&str; 2]) -> NameLock {
        let mut bytes = tenant.0.as_bytes().to_vec();
        for part in [kind].into_iter().chain(name) {
            bytes.extend_from_slice(part.as_bytes());
            bytes.push(0);
        }
        NameLock { number: xxhash_rust::xxh3::xxh3_64(&bytes) as i64, tenant }
    }
}

impl AppendTx {
    /// Takes the advisory locks of key-value entries, timers and stream state. `locks` must be sorted and distinct.
    /// Call this before the transaction takes any other lock.
    ///
    /// An import can lock a whole tenant for seconds. This method skips such a tenant instead of waiting. The caller
    /// must check [`AppendTx::has_skipped_names_of`], and must not write a skipped tenant's rows.
    pub async fn lock_names(&mut self, locks: &[NameLock]) -> StoreResult<()> {
        let (skipped, ..): (Vec<Uuid>, String, i64) = sqlx::query_as(
            "WITH skipped AS MATERIALIZED (SELECT ARRAY(SELECT tenant FROM unnest($1::uuid[]) AS u (tenant) \
               WHERE NOT pg_try_advisory_xact_lock_shared(queen.names_lock(u.tenant))) AS tenants) \
             SELECT tenants, set_config('queen.locks_names', 'on', true), \
               (SELECT count(pg_advisory_xact_lock(u.name)) FROM unnest($2::bigint[], $3::uuid[]) AS u (name, tenant) \
                WHERE u.tenant <> ALL (tenants)) FROM skipped",
        )
        .bind(tenants_of(locks))
        .bind(locks.iter().map(|lock| lock.number).collect::<Vec<_>>())
        .bind(locks.iter().map(|lock| lock.tenant.0).collect::<Vec<_>>())
        .fetch_one(&mut *self.tx)
        .timed("locking names")
        .await?;
        self.skipped_tenants = skipped.into_iter().map(TenantId).collect();
        Ok(())
    }

    /// Whether `lock_names` skipped this tenant, because another transaction (such as an import) had locked all of the
    /// tenant's keys, timers and stream state.
    pub fn has_skipped_names_of(&self, tenant: TenantId) -> bool {
        self.skipped_tenants.contains(&tenant)
    }

    /// Takes the given advisory locks. Unlike `lock_names`, it waits if a whole tenant is locked, as during an import.
    pub(in crate::store) async fn wait_for_names(&mut self, locks: &[NameLock]) -> StoreResult<()> {
        let wait =
            "SELECT pg_advisory_xact_lock_shared(queen.names_lock(u.tenant)) FROM unnest($1::uuid[]) AS u (tenant)";
        sqlx::query(wait).bind(tenants_of(locks)).execute(&mut *self.tx).timed("locking names").await?;
        self.lock_names(locks).await
    }
}

fn tenants_of(locks: &[NameLock]) -> Vec<Uuid> {
    locks.iter().map(|lock| lock.tenant.0).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Takes one advisory lock that covers all key-value entries, timers and stream state of a tenant. This is for bulk
/// work, where a lock per row would be too many.
pub(in crate::store) async fn lock_all_names(tx: &mut Connection, tenant: TenantId) -> StoreResult<()> {
    let lock = sqlx::query("SELECT pg_advisory_xact_lock(queen.names_lock($1))");
    lock.bind(tenant.0).execute(tx).timed("locking names").await.map(drop)
}

impl Store {
    /// Removes up to `rows_max` entries from `queen.deleted_names`, and returns their number.
    pub async fn forget_deleted_names(&self, rows_max: i64) -> StoreResult<u64> {
        let delete = "DELETE FROM queen.deleted_names WHERE ctid = ANY (ARRAY( \
             SELECT ctid FROM queen.deleted_names ORDER BY tenant LIMIT $1 FOR UPDATE SKIP LOCKED))";
        Ok(sqlx::query(delete).bind(rows_max).execute(&self.claims).timed("purging keys").await?.rows_affected())
    }
}
