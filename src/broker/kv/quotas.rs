//! Enforces each tenant's permission to use keys and timers, its rate limits, and its storage quota
//! (`docs/reference/protocol/kv.md`).
//!
//! Usage is estimated from a periodic count of the tenant's rows plus this broker's changes since that count. This
//! avoids updating a usage row on every write, but a tenant can slightly exceed its quota. Only requests trigger a
//! count, so an idle tenant costs nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::share::PoolShare;
use crate::broker::catalog::metadata_cache::MetadataCache;
use crate::broker::concurrency::detached::Detached;
use crate::broker::error::BrokerResult;
use crate::config::QuotasConfig;
use crate::ids::TenantId;
use crate::pinning;
use crate::store::Store;
pub use crate::store::kv_quotas::{Quota, Usage};

/// How often quota data is refreshed for a tenant that is near a limit, or is still waiting to be granted a quota.
const FAST_REFRESH: Duration = Duration::from_secs(1);
/// How long a request waits while its tenant's keys and timers are counted. The count then continues in the background.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits the database load of counting a tenant's usage. The next count waits at least this many times as long as the
/// last one took, but never longer than [`COUNT_INTERVAL`].
const COUNT_CACHE_FACTOR: u32 = 20;
/// How often the usage of a tenant that is far from its limits is counted.
const COUNT_INTERVAL: Duration = Duration::from_mins(5);
/// A quota that was changed through another broker takes effect within this time.
const QUOTA_REFRESH: Duration = Duration::from_secs(30);
/// A tenant that has used this percentage of a limit is counted more often.
const HOT_PERCENT: f64 = 80.0;
/// A tenant that has reached a limit can write again once its usage has fallen to this percentage.
const RELEASE_PERCENT: f64 = 90.0;

/// The properties of a request that determine which quotas apply to it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    /// Whether the request reads or writes keys.
    pub keys: bool,
    /// Whether the request may create a key or increase its size.
    pub stores: bool,
    /// If the request schedules timers, the longest delay in milliseconds.
    pub sets_ms: Option<i64>,
    /// The rate limit that applies. `None` for a transaction request.
    pub rate: Option<Rate>,
}

impl Demand {
    /// Describes a request that only reads keys.
    pub const READ: Demand = Demand { keys: true, stores: false, sets_ms: None, rate: Some(Rate::Reads) };
}

/// Selects one of a tenant's two rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rate {
    /// Applies to read-only requests.
    Reads,
    Writes,
}

/// The reason why a request is refused. The variants are ordered from the most general to the most specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    #[error("the key-value store is paused by the operator")]
    KeysPaused,
    #[error("scheduling timers is paused by the operator")]
    TimersPaused,
    #[error(
        "this tenant has no quota for keys and timers; an operator must grant one or set REGENT_KV_REQUIRE_GRANT=false"
    )]
    NotGranted,
    #[error("the rate limit for key, lock and timer requests is exceeded")]
    TooFast,
    #[error("this tenant has reached its quota for the number or total size of keys")]
    KeysFull,
    #[error("this tenant has reached its quota of pending timers")]
    TimersFull,
    #[error("this tenant may schedule timers at most {0} seconds ahead")]
    TooFar(i64),
}

/// Metrics about the tenants that have a quota on keys or timers and have used this broker.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    pub tenants: usize,
    /// The number of tenants that are close to a limit.
    pub hot: usize,
    /// The age of the oldest cached usage count among the tenants.
    pub age: Duration,
}

/// This broker's view of the tenants' quotas and usage.
#[derive(Clone, Debug)]
pub struct Quotas(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Store,
    share: PoolShare,
    config: QuotasConfig,
    grants: MetadataCache<TenantId, (Option<Quota>, Instant)>,
    accounts: DashMap<TenantId, Arc<Mutex<Account>>>,
    cell: Mutex<Bucket>,
    /// Allows only one query at a time that counts a tenant's keys and timers.
    counting: Semaphore,
}

#[derive(Debug, Default)]
struct Account {
    quota: Quota,
    counted: Usage,
    /// When the tenant's keys and timers were last counted in the database, and how long that query took.
    count: Option<(Instant, Duration)>,
    is_counting: bool,
    /// Whether timers from SQL were applied since the count began.
    is_outdated: bool,
    /// The net usage that this broker has added since it last counted the tenant's keys and timers in the database.
    added: Usage,
    /// Whether the tenant has reached its limit on keys, on key bytes, and on timers.
    is_full: [bool; 3],
    reads: Bucket,
    writes: Bucket,
}

/// A token bucket, represented by the instant at which it will be full again.
#[derive(Debug, Default)]
struct Bucket(Option<Instant>);

impl Bucket {
    fn take(&mut self, per_second: u32, burst: u32, now: Instant) -> bool {
        let Some(each) = Duration::from_secs(1).checked_div(per_second) else { return true };
        let full_at = self.0.map_or(now, |at| at.max(now)) + each;
        let has_one = full_at - now <= each * burst;
        if has_one {
            self.0 = Some(full_at);
        }
        has_one
    }
}

/// Returns the key count, key bytes and timer count as percentages of their limits.
fn usage_percentages(usage: Usage, quota: Quota) -> [Option<f64>; 3] {
    [(usage.kv_rows, quota.max_rows), (usage.kv_bytes, quota.max_bytes), (usage.timer_rows, quota.max_timers)]
        .map(|(has, most)| most.map(|most| if most == 0 { 100.0 } else { 100.0 * has as f64 / most as f64 }))
}

fn has_limits(quota: Quota) -> bool {
    quota.max_rows.or(quota.max_bytes).or(quota.max_timers).is_some()
}

impl Account {
    fn usage(&self) -> Usage {
        (self.counted + self.added).floored()
    }

    /// Whether the tenant is near a quota limit, or this broker has added much to its usage since the last count. In
    /// the second case, other brokers may have added just as much without this one knowing.
    fn is_hot(&self) -> bool {
        let reaches =
            |usage, percent| usage_percentages(usage, self.quota).into_iter().flatten().any(|share| share >= percent);
        self.is_full.contains(&true) || reaches(self.usage(), HOT_PERCENT) || reaches(self.added, 100.0 - HOT_PERCENT)
    }

    /// Whether the cached usage is due for a recount. If so, the recount is marked as running and the caller must run
    /// it.
    fn begin_count(&mut self) -> bool {
        let hot = if self.is_outdated { Duration::ZERO } else { FAST_REFRESH };
        let pause = if self.is_hot() { hot } else { COUNT_INTERVAL };
        let is_old = self
            .count
            .is_none_or(|(at, took)| at.elapsed() >= pause.max(took * COUNT_CACHE_FACTOR).min(COUNT_INTERVAL));
        let begins = is_old && !std::mem::replace(&mut self.is_counting, true);
        self.is_outdated &= !begins;
        begins
    }

    fn check_usage(&mut self, demand: Demand) -> Result<(), Denial> {
        let shares = usage_percentages(self.usage(), self.quota);
        for (is_full, share) in self.is_full.iter_mut().zip(shares) {
            *is_full = share.is_some_and(|share| share >= 100.0 || *is_full && share > RELEASE_PERCENT);
        }
        match self.is_full {
            [true, _, _] | [_, true, _] if demand.stores => Err(Denial::KeysFull),
            [_, _, true] if demand.sets_ms.is_some() => Err(Denial::TimersFull),
            _ => Ok(()),
        }
    }
}

impl Quotas {
    pub fn new(store: Store, share: PoolShare, config: QuotasConfig) -> Quotas {
        let grants = MetadataCache::new(store.generation().clone(), config.tenants_max);
        let (accounts, cell, counting) = (DashMap::new(), Mutex::default(), Semaphore::new(1));
        Quotas(Arc::new(Inner { store, share, config, grants, accounts, cell, counting }))
    }

    /// Checks that the tenant may use keys and timers, and that the request is within its rate limits and quotas.
    pub async fn admit(&self, tenant: TenantId, demand: Demand) -> BrokerResult<Result<(), Denial>> {
        let quota = match self.cached_quota(tenant).await? {
            None if self.needs_grant(tenant) => return Ok(Err(Denial::NotGranted)),
            quota => quota.unwrap_or_default(),
        };
        let account = self.account(tenant);
        {
            let mut account = account.lock();
            if std::mem::replace(&mut account.quota, quota) != quota {
                (account.is_full, account.count) = ([false; 3], None);
            }
            if demand.rate.is_some_and(|rate| !self.spend(tenant, &mut account, rate)) {
                return Ok(Err(Denial::TooFast));
            }
        }
        if let (Some(ms), Some(seconds)) = (demand.sets_ms, quota.max_horizon_seconds)
            && ms > seconds.saturating_mul(1000)
        {
            return Ok(Err(Denial::TooFar(seconds)));
        }
        if has_limits(quota) && (demand.stores || demand.sets_ms.is_some()) {
            self.count_if_old(tenant, &account).await;
        }
        let mut account = account.lock();
        let (was_full, verdict) = (account.is_full.contains(&true), account.check_usage(demand));
        if !was_full && account.is_full.contains(&true) {
            tracing::info!(tenant = %tenant.0, usage = ?account.usage(), "a tenant has reached its quota of keys or timers");
        }
        Ok(verdict)
    }

    /// Adds a change that this broker has committed to the tenant's estimated usage.
    pub fn changed(&self, tenant: TenantId, by: Usage) {
        if let Some(account) = self.0.accounts.get(&tenant) {
            let mut account = account.lock();
            account.added = account.added + by;
        }
    }

    /// Adds timers from SQL that this broker has applied. The last count may already include them, so a tenant near its
    /// limit is recounted early.
    pub fn applied_from_sql(&self, tenant: TenantId, timer_rows: i64) {
        if let Some(account) = self.0.accounts.get(&tenant) {
            let mut account = account.lock();
            account.added = account.added + Usage { timer_rows, ..Usage::default() };
            account.is_outdated = true;
        }
    }

    /// Returns the tenant's estimated usage.
    pub async fn usage(&self, tenant: TenantId) -> Usage {
        let account = self.account(tenant);
        self.count_if_old(tenant, &account).await;
        account.lock().usage()
    }

    /// Reads the tenant's quota from the database, and caches it.
    pub async fn quota(&self, tenant: TenantId) -> BrokerResult<Option<Quota>> {
        let ticket = pinning::without_pin(|| self.0.grants.begin_read(tenant));
        let quota = self.0.share.read(self.0.store.kv_quota(tenant)).await?;
        self.0.grants.insert(ticket, (quota, Instant::now()));
        Ok(quota)
    }

    /// Sets the tenant's quota, or removes it if `quota` is `None`.
    pub async fn grant(&self, tenant: TenantId, quota: Option<Quota>) -> BrokerResult<()> {
        let written = self.0.store.set_kv_quota(tenant, quota).await;
        self.0.grants.forget(&tenant);
        Ok(written?)
    }

    pub fn summary(&self) -> Summary {
        let mut summary = Summary::default();
        for account in &self.0.accounts {
            let account = account.lock();
            let Some((at, _)) = account.count.filter(|_| has_limits(account.quota)) else { continue };
            summary.tenants += 1;
            summary.hot += usize::from(account.is_hot());
            summary.age = summary.age.max(at.elapsed());
        }
        summary
    }

    fn needs_grant(&self, tenant: TenantId) -> bool {
        self.0.config.require_grant && tenant != TenantId::DEFAULT
    }

    async fn cached_quota(&self, tenant: TenantId) -> BrokerResult<Option<Quota>> {
        let kept = |quota: Option<Quota>| {
            if quota.is_none() && self.needs_grant(tenant) { FAST_REFRESH } else { QUOTA_REFRESH }
        };
        match pinning::without_pin(|| self.0.grants.get(&tenant)) {
            Some((quota, at)) if at.elapsed() < kept(quota) => Ok(quota),
            // This path is rare, and boxing it keeps the future of every request small.
            _ => Box::pin(self.quota(tenant)).await,
        }
    }

    #[allow(clippy::disallowed_methods, reason = "runs only for a new tenant")]
    fn account(&self, tenant: TenantId) -> Arc<Mutex<Account>> {
        let Inner { accounts, config, .. } = &*self.0;
        if let Some(account) = accounts.get(&tenant) {
            return account.clone();
        }
        if accounts.len() >= config.tenants_max {
            // Bound the map by clearing it. This only resets each tenant's rate limiter and forces a recount of its
            // usage.
            accounts.clear();
        }
        accounts.entry(tenant).or_default().clone()
    }

    fn spend(&self, tenant: TenantId, account: &mut Account, rate: Rate) -> bool {
        let (config, now) = (&self.0.config, Instant::now());
        // The default tenant is rate-limited only if the operator has configured a limit.
        let or = |set: Option<u32>, usual| set.unwrap_or(if tenant == TenantId::DEFAULT { 0 } else { usual });
        let has_own = match rate {
            Rate::Reads => account.reads.take(or(config.read_rate, 200), config.read_burst, now),
            Rate::Writes => account.writes.take(or(config.write_rate, 100), config.write_burst, now),
        };
        let of_all = or(config.cell_rate, 2000);
        has_own && (of_all == 0 || self.0.cell.lock().take(of_all, of_all, now))
    }

    async fn count_if_old(&self, tenant: TenantId, account: &Arc<Mutex<Account>>) {
        if !account.lock().begin_count() {
            return;
        }
        let (inner, account) = (self.0.clone(), account.clone());
        let count = Detached::new(async move {
            let _permit = inner.counting.acquire().await;
            let (begun, before) = (Instant::now(), account.lock().added);
            let counted = inner.store.kv_usage(tenant).await;
            let mut account = account.lock();
            account.is_counting = false;
            match counted {
                Ok(counted) => {
                    (account.counted, account.added) = (counted, account.added - before);
                    account.count = Some((Instant::now(), begun.elapsed()));
                }
                Err(error) => tracing::warn!(%error, "failed to count the keys and timers of a tenant"),
            }
        });
        if tokio::time::timeout(COUNT_TIMEOUT, count).await.is_err() {
            tracing::debug!("counting the keys and timers of a tenant is slow; using the previous count");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_gives_its_burst_and_then_its_rate() {
        let (mut bucket, begun) = (Bucket::default(), Instant::now());
        let mut given = |ms| (0..100).filter(|_| bucket.take(10, 20, begun + Duration::from_millis(ms))).count();
        assert_eq!([given(0), given(50), given(500), given(60_000)], [20, 0, 5, 20]);
    }
}
