//! Applies timer changes that applications have committed by calling SQL functions. The changes wait in
//! `queen.staged_timers` until a broker applies them.
//!
//! While a change waits, its timer does not fire (`AppendTx::take_timers`). A request that locks the timer applies the
//! waiting change first (`AppendTx::lock_timers`), and reads include it (`timers/pending.rs`). The only urgent changes
//! are therefore those that make a timer due soon.
//!
//! Lock order: the timers' advisory locks, their rows in `queen.timers`, then their rows in `queen.staged_timers` by
//! (tenant, queue, key, id).
//!
//! In a backlog, timers that are due within ten seconds are applied first, in turn among queues. The broker finds them
//! by periodically sorting the backlog, for at most a quarter of its time. An index would slow down every call.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use uuid::Uuid;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::messages::segments::{AppendTx, AppendTxOptions};
use crate::store::names::NameLock;
use crate::store::staged::TransactionSnapshot;
use crate::store::statement::sql_file;
use crate::store::timers::turns::{Backlog, Turns};
use crate::store::timers::{TimerName, WantedTimer};

/// The maximum number of timers per transaction. Each takes an entry in PostgreSQL's shared lock table.
const TIMERS_MAX: i64 = 256;
/// A transaction takes no more timer changes once their payloads add up to this many bytes.
const BYTES_MAX: i64 = 8 << 20;

/// The broker settings that `queen.push` enforces for delayed messages.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TimerLimits {
    /// How far ahead a timer may be due.
    pub horizon_seconds: u32,
    /// Maximum size of a payload.
    pub payload_bytes_max: usize,
    /// Whether a tenant may schedule timers only if it has been granted a quota.
    pub require_grant: bool,
}

/// The timers whose changes in `queen.staged_timers` are applied in one transaction. The three arrays are parallel.
#[derive(Debug, sqlx::FromRow)]
struct Batch {
    tenants: Vec<Uuid>,
    queues: Vec<String>,
    keys: Vec<String>,
    /// For a batch from a plan, the position of its first row among the candidates.
    first: Option<i64>,
    overdue_seconds: f64,
    /// The PostgreSQL snapshot of the query, as text. It is `None` if more changes are waiting after this batch.
    complete: Option<String>,
}

/// The net change in the number of timers, for each tenant whose timers were changed.
pub type TimerGrowth = Vec<(TenantId, i64)>;

/// The result of applying one batch of changes from `queen.staged_timers`.
#[derive(Debug, Default)]
pub struct Applied {
    /// The change in each tenant's number of timers. Empty if there was nothing to apply.
    pub growth: TimerGrowth,
    /// How far past its due time the earliest timer of the batch was.
    pub overdue: Duration,
}

impl AppendTx {
    /// Returns the timers among `names` that have a change waiting in `queen.staged_timers`.
    async fn with_staged_changes<'a>(&mut self, names: &[WantedTimer<'a>]) -> StoreResult<Vec<WantedTimer<'a>>> {
        let found: Vec<i64> = sqlx::query_scalar(
            "SELECT u.nth - 1 FROM unnest($1::uuid[], $2::text[], $3::text[]) WITH ORDINALITY AS u (tenant, queue, key, nth), \
               queen.staged_change(u.tenant, u.queue, u.key)",
        )
        .bind(names.iter().map(|(tenant, ..)| tenant.0).collect::<Vec<_>>())
        .bind(names.iter().map(|(_, name, _)| name.queue.as_str()).collect::<Vec<_>>())
        .bind(names.iter().map(|(_, name, _)| name.key.as_str()).collect::<Vec<_>>())
        .fetch_all(&mut *self.tx)
        .timed("locking timers")
        .await?;
        Ok(found.into_iter().filter_map(|nth| names.get(usize::try_from(nth).ok()?).copied()).collect())
    }

    /// Applies these timers' changes from `queen.staged_timers`. The caller must hold their advisory and row locks.
    pub(in crate::store) async fn apply_staged_timers(
        &mut self,
        names: &[WantedTimer<'_>],
    ) -> StoreResult<TimerGrowth> {
        let growth: Vec<(Uuid, i64)> = sqlx::query_as(sql_file!("apply_staged_timers"))
            .bind(names.iter().map(|(tenant, ..)| tenant.0).collect::<Vec<_>>())
            .bind(names.iter().map(|(_, name, _)| name.queue.as_str()).collect::<Vec<_>>())
            .bind(names.iter().map(|(_, name, _)| name.key.as_str()).collect::<Vec<_>>())
            .bind(self.has_old_versions)
            .fetch_all(&mut *self.tx)
            .timed("writing timers")
            .await?;
        Ok(growth.into_iter().map(|(tenant, added)| (TenantId(tenant), added)).collect())
    }
}

impl Store {
    /// Saves the timer limits in `queen.system_state`, where the SQL function `queen.push` reads them.
    pub async fn publish_timer_limits(&self, limits: TimerLimits) -> StoreResult<()> {
        sqlx::query(
            "INSERT INTO queen.system_state (key, value) SELECT 'timer_limits', $1::jsonb WHERE queen.timer_limits() <> $1::jsonb \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value, updated_at = now()",
        )
        .bind(serde_json::json!(limits).to_string())
        .execute(&self.claims)
        .timed("writing timers")
        .await
        .map(drop)
    }

    /// Saves the name of the token claim that holds the tenant, where the SQL function `queen.require_tenant` reads it.
    pub async fn publish_tenant_claim(&self, claim: Option<&str>) -> StoreResult<()> {
        sqlx::query(
            "WITH unset AS (DELETE FROM queen.system_state WHERE key = 'tenant_claim' AND $1::text IS NULL) \
             INSERT INTO queen.system_state AS s (key, value) SELECT 'tenant_claim', jsonb_build_object('name', $1::text) \
             WHERE $1::text IS NOT NULL \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value, updated_at = now() WHERE s.value <> excluded.value",
        )
        .bind(claim)
        .execute(&self.claims)
        .timed("writing timers")
        .await
        .map(drop)
    }

    /// Applies one batch of the changes in `queen.staged_timers` that committed after the snapshot `since`. Timers that
    /// are due soon go first, in turn among queues. If no more changes are waiting, it also returns the snapshot to pass
    /// as `since` next time.
    pub async fn apply_next_staged_timers(
        &self,
        since: Option<&TransactionSnapshot>,
        turns: &mut Turns,
    ) -> StoreResult<(Applied, Option<TransactionSnapshot>)> {
        let mut batch = self.staged_batch(Some(TransactionSnapshot::parameters(since)), None).await?;
        let complete = batch.complete.take().and_then(TransactionSnapshot::parse);
        let urgent = if complete.is_none() { self.urgent_batch(since, turns).await? } else { None };
        Ok((self.apply_batch(urgent.unwrap_or(batch)).await?, complete))
    }

    async fn urgent_batch(&self, since: Option<&TransactionSnapshot>, turns: &mut Turns) -> StoreResult<Option<Batch>> {
        turns.renew(self, Backlog::Staged(TransactionSnapshot::parameters(since))).await?;
        while let Some(planned) = turns.candidates(TIMERS_MAX) {
            let batch = self.staged_batch(None, Some(planned)).await?;
            turns.advance(TIMERS_MAX, batch.first);
            if batch.first.is_some() {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    async fn staged_batch(
        &self,
        since: Option<(&[String], &str)>,
        planned: Option<(Vec<&str>, Vec<Uuid>)>,
    ) -> StoreResult<Batch> {
        let ((open, next), (places, ids)) = (since.unzip(), planned.unzip());
        let query =
            sqlx::query_as(sql_file!("staged_timer_batch")).bind(open).bind(next).bind(TIMERS_MAX).bind(BYTES_MAX);
        query.bind(places).bind(ids).fetch_one(&self.claims).timed("finding due timers").await
    }

    async fn apply_batch(&self, batch: Batch) -> StoreResult<Applied> {
        if batch.tenants.is_empty() {
            return Ok(Applied::default());
        }
        let names = batch.queues.into_iter().zip(batch.keys).map(|(queue, key)| TimerName { queue, key });
        let names: BTreeSet<(Uuid, TimerName)> = batch.tenants.into_iter().zip(names).collect();
        let wanted: Vec<WantedTimer<'_>> = names.iter().map(|(tenant, name)| (TenantId(*tenant), name, 0)).collect();
        let locks: BTreeSet<NameLock> = wanted.iter().map(|(tenant, name, _)| name.lock(*tenant)).collect();
        let mut tx = self.begin_append(AppendTxOptions::TRANSACTION.with_lock_timeout()).await?;
        tx.wait_for_names(&Vec::from_iter(locks)).await?;
        // Do not lock timers whose changes another broker has just applied. A locked timer is skipped when timers fire,
        // so later timers of the same partition could overtake it.
        let wanted = tx.with_staged_changes(&wanted).await?;
        tx.lock_timer_rows(&wanted).await?;
        let growth = tx.apply_staged_timers(&wanted).await?;
        tx.commit().await?;
        Ok(Applied { growth, overdue: Duration::try_from_secs_f64(batch.overdue_seconds).unwrap_or_default() })
    }

    /// Deletes up to `rows_max` of a queue's timer changes that wait in `queen.staged_timers`.
    pub(in crate::store) async fn delete_staged_timers(
        &self,
        tenant: TenantId,
        queue: &str,
        rows_max: i64,
    ) -> StoreResult<u64> {
        let done = sqlx::query(
            "WITH doomed AS MATERIALIZED ( \
               SELECT writer, id FROM queen.staged_timers WHERE tenant = $1 AND queue = $2 ORDER BY key, id LIMIT $3 FOR UPDATE) \
             DELETE FROM queen.staged_timers s USING doomed d WHERE s.writer = ANY (ARRAY[d.writer]) AND s.id = d.id",
        )
        .bind(tenant.0)
        .bind(queue)
        .bind(rows_max)
        .execute(&self.pool)
        .timed("queue delete")
        .await?;
        Ok(done.rows_affected())
    }
}
