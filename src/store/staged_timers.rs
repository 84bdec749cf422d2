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
use crate::store::names::{NameLock, record_deletions, row_named};
use crate::store::staged::{TransactionSnapshot, new_rows};
use crate::store::timers::turns::{PLANNED_MAX, Turns, in_turn};
use crate::store::timers::{TimerName, WantedTimer, staged_deduplicates};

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

/// Builds a query that returns one [`Batch`] from `$selection`, a query on `queen.staged_timers`. The batch ends after
/// `$3` rows, or once its payloads reach `$4` bytes.
macro_rules! batch_of {
    ($selection:expr) => {
        concat!(
            "SELECT coalesce(array_agg(tenant) FILTER (WHERE fits), '{}') AS tenants, \
               coalesce(array_agg(queue::text) FILTER (WHERE fits), '{}') AS queues, \
               coalesce(array_agg(key) FILTER (WHERE fits), '{}') AS keys, min(nth) AS first, \
               greatest(extract(epoch FROM clock_timestamp() - min(deliver_at)), 0)::float8 AS overdue_seconds, \
               CASE WHEN count(*) < $3 AND bool_and(fits) IS NOT FALSE THEN pg_current_snapshot()::text END AS complete \
             FROM (SELECT *, coalesce(sum(bytes) OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING), 0) < $4 AS fits FROM (",
            $selection,
            " LIMIT $3) s) s"
        )
    };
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

/// Plans the changes that make a timer due within ten seconds.
const PLAN: &str = in_turn!(
    concat!(
        "SELECT * FROM (",
        new_rows!("queen.staged_timers", "m.ctid AS place, m.message_id, m.tenant, m.queue, m.deliver_at AS due_at"),
        ") s WHERE due_at < (SELECT statement_timestamp() + interval '10 seconds')"
    ),
    "$3"
);

const PLANNED: &str = batch_of!(
    "SELECT s.*, u.nth FROM unnest($1::text[], $2::uuid[]) WITH ORDINALITY AS u (place, id, nth) \
     CROSS JOIN LATERAL (SELECT tenant, queue, key, deliver_at, octet_length(payload) AS bytes FROM queen.staged_timers \
       WHERE ctid = u.place::tid AND message_id = u.id OFFSET 0) s ORDER BY u.nth"
);

/// Applies each given timer's latest change from `queen.staged_timers`, and deletes the timer's rows there.
///
/// The SQL functions refuse the key of a repeating timer, but one can be scheduled before their transaction commits. It
/// then stays. The cancellation does nothing, and the delayed message gets a generated key.
const APPLY: &str = concat!(
    "WITH locked AS MATERIALIZED ( \
      SELECT s.* FROM (SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[]) AS u (tenant, queue, key) \
        ORDER BY u.tenant, u.queue COLLATE \"C\", u.key COLLATE \"C\" OFFSET 0) u \
      CROSS JOIN LATERAL (SELECT s.tenant, s.queue, s.key, s.writer, s.id FROM queen.staged_timers s \
        WHERE s.tenant = u.tenant AND s.queue = u.queue AND s.key = u.key ORDER BY s.id FOR UPDATE) s), \
    taken AS (DELETE FROM queen.staged_timers s USING locked l WHERE s.writer = ANY (ARRAY[l.writer]) AND s.id = l.id), \
    latest AS MATERIALIZED ( \
      SELECT s.*, CASE WHEN NOT t.repeats THEN t.place END AS place, \
        CASE WHEN t.repeats THEN 'push-' || s.message_id ELSE s.key END AS stored_key,",
    staged_deduplicates!("s"),
    "AS deduplicates FROM (SELECT DISTINCT ON (tenant, queue, key) writer, id FROM locked ORDER BY tenant, queue, key, id DESC) l \
      CROSS JOIN LATERAL (SELECT * FROM queen.staged_timers s WHERE s.writer = l.writer AND s.id = l.id OFFSET 0) s \
      LEFT JOIN LATERAL (SELECT ctid AS place, repeat IS NOT NULL AS repeats",
    row_named!(timers, "s"),
    ") t ON true), \
    gone AS (DELETE FROM queen.timers t USING latest l WHERE l.deliver_at IS NULL AND t.ctid = l.place \
      RETURNING t.row_id, t.tenant, t.queue, t.key),",
    record_deletions!(timers, "$4"),
    ", changed AS (UPDATE queen.timers t SET partition = l.partition, fire_at = l.deliver_at, deliver_at = l.deliver_at, \
        updated_at = l.staged_at, message_id = l.message_id, attempts = 0, is_zstd = false, is_encrypted = false, came_encrypted = false, \
        txn = coalesce(l.transaction_id, l.message_id::text), producer_sub = NULL, last_error = NULL, repeat = NULL, \
        payload = convert_to(l.payload, 'UTF8'), headers = l.headers, deduplicates = l.deduplicates, \
        fired_at = NULL, is_absolute = l.is_absolute \
      FROM latest l WHERE l.deliver_at IS NOT NULL AND t.ctid = l.place), \
    put AS (INSERT INTO queen.timers (tenant, queue, key, partition, fire_at, deliver_at, created_at, updated_at, message_id, \
        is_zstd, is_encrypted, txn, payload, headers, deduplicates, is_absolute) \
      SELECT tenant, queue, stored_key, partition, deliver_at, deliver_at, staged_at, staged_at, message_id, false, false, \
        coalesce(transaction_id, message_id::text), convert_to(payload, 'UTF8'), headers, deduplicates, is_absolute \
      FROM latest WHERE deliver_at IS NOT NULL AND place IS NULL ORDER BY id) \
    SELECT tenant, count(deliver_at) - count(place) FROM latest GROUP BY tenant"
);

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
            "SELECT u.nth - 1 FROM unnest($1::uuid[], $2::text[], $3::text[]) WITH ORDINALITY AS u (tenant, queue, key, nth) \
             CROSS JOIN LATERAL (SELECT FROM queen.staged_timers s \
               WHERE s.tenant = u.tenant AND s.queue = u.queue AND s.key = u.key LIMIT 1) s",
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
        let growth: Vec<(Uuid, i64)> = sqlx::query_as(APPLY)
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
        let (open, next) = TransactionSnapshot::parameters(since);
        let mut batch: Batch = sqlx::query_as(batch_of!(new_rows!(
            "queen.staged_timers",
            "m.tenant, m.queue, m.key, m.deliver_at, octet_length(m.payload) AS bytes, NULL::bigint AS nth"
        )))
        .bind(open)
        .bind(next)
        .bind(TIMERS_MAX)
        .bind(BYTES_MAX)
        .fetch_one(&self.claims)
        .timed("finding due timers")
        .await?;
        let complete = batch.complete.take().and_then(TransactionSnapshot::parse);
        let urgent = if complete.is_none() { self.urgent_batch(since, turns).await? } else { None };
        Ok((self.apply_batch(urgent.unwrap_or(batch)).await?, complete))
    }

    async fn urgent_batch(&self, since: Option<&TransactionSnapshot>, turns: &mut Turns) -> StoreResult<Option<Batch>> {
        let (open, next) = TransactionSnapshot::parameters(since);
        let search = sqlx::query_as(PLAN).bind(open).bind(next).bind(PLANNED_MAX);
        turns.renew(async { search.fetch_all(&self.pool).timed("finding due timers").await }).await?;
        while let Some((places, ids)) = turns.candidates(TIMERS_MAX) {
            let query = sqlx::query_as(PLANNED).bind(places).bind(ids).bind(TIMERS_MAX).bind(BYTES_MAX);
            let batch: Batch = query.fetch_one(&self.claims).timed("finding due timers").await?;
            turns.advance(TIMERS_MAX, batch.first);
            if batch.first.is_some() {
                return Ok(Some(batch));
            }
        }
        Ok(None)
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
