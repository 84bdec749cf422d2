//! Repairs the expiry of keys and locks. It locks their names, because an `incr` writes back the expiry that it read.

use chrono::{DateTime, Utc};
use sqlx::AssertSqlSafe;
use uuid::Uuid;

use super::pages::{IN_PAGES, Pages};
use super::{REPAIRING, Repair, is_future};
use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::kv::KeyName;
use crate::store::messages::segments::AppendTxOptions;

/// When a key's expiry was computed.
pub(super) const WRITTEN_AT: &str = "CASE WHEN expires_at IS NOT NULL THEN coalesce(expiry_set_at, updated_at) END";
/// Advisory locks take space in PostgreSQL's shared lock table.
const LOCKS_MAX: usize = 100;

#[derive(sqlx::FromRow)]
struct FutureKey {
    tenant: Uuid,
    ns: String,
    key: String,
    expires_at: DateTime<Utc>,
    written_at: DateTime<Utc>,
    now: DateTime<Utc>,
}

impl FutureKey {
    fn true_expiry(&self, repair: &Repair) -> DateTime<Utc> {
        repair.true_time(self.expires_at, self.written_at, self.now)
    }
}

impl Store {
    /// Repairs the keys in these pages.
    pub async fn repair_keys(&self, pages: Pages, repair: &Repair) -> StoreResult<()> {
        let sql = format!(
            "SELECT tenant, ns, key, expires_at, {WRITTEN_AT} AS written_at, now() FROM queen.kv t \
             WHERE {IN_PAGES} AND {} AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants()))",
            is_future(WRITTEN_AT)
        );
        let query = sqlx::query_as(AssertSqlSafe(sql)).bind(pages.start()).bind(pages.end());
        let mut keys: Vec<FutureKey> = query.fetch_all(&self.pool).timed(REPAIRING).await?;
        keys.retain(|key| key.now >= repair.started_at);
        for keys in keys.chunks(LOCKS_MAX) {
            self.move_expiries(keys, repair).await?;
        }
        Ok(())
    }

    async fn move_expiries(&self, keys: &[FutureKey], repair: &Repair) -> StoreResult<()> {
        let lock = |row: &FutureKey| KeyName { ns: row.ns.clone(), key: row.key.clone() }.lock(TenantId(row.tenant));
        let mut locks: Vec<_> = keys.iter().map(lock).collect();
        locks.sort_unstable();
        locks.dedup();
        let mut tx = self.begin_append(AppendTxOptions::TRANSACTION.with_lock_timeout()).await?;
        tx.wait_for_names(&locks).await?;
        sqlx::query(
            "WITH unchanged AS MATERIALIZED (SELECT n.new_expiry, k.place \
               FROM unnest($1::uuid[], $2::text[], $3::text[], $4::timestamptz[], $5::timestamptz[]) \
                 AS n (tenant, ns, key, old_expiry, new_expiry) \
               CROSS JOIN LATERAL (SELECT ctid AS place, expires_at \
               FROM queen.kv WHERE tenant = n.tenant AND ns = n.ns AND key = n.key \
                 AND row_id > coalesce((SELECT * FROM queen.last_deletion(n.tenant, 'kv', n.ns, n.key)), -1) ORDER BY row_id DESC LIMIT 1) k \
               WHERE k.expires_at = n.old_expiry) \
             UPDATE queen.kv k SET expires_at = u.new_expiry, expiry_set_at = NULL, updated_at = least(updated_at, now()) \
             FROM unchanged u WHERE k.ctid = u.place",
        )
        .bind(keys.iter().map(|row| row.tenant).collect::<Vec<_>>())
        .bind(keys.iter().map(|row| row.ns.as_str()).collect::<Vec<_>>())
        .bind(keys.iter().map(|row| row.key.as_str()).collect::<Vec<_>>())
        .bind(keys.iter().map(|row| row.expires_at).collect::<Vec<_>>())
        .bind(keys.iter().map(|row| row.true_expiry(repair)).collect::<Vec<_>>())
        .execute(&mut *tx.tx)
        .timed(REPAIRING)
        .await?;
        tx.tx.commit().timed(REPAIRING).await
    }
}
