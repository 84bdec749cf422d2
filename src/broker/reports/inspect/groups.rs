//! Lists consumer groups and their cursors. At most one totals query and one cursor query run at a time.
//!
//! The totals of small queues are counted for the request, and those of the others come from their last census. Slow results
//! are cached for a while, and concurrent callers wait for the running query instead of starting their own.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use crate::broker::catalog::staged_wait;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::BrokerResult;
use crate::broker::reports::statistics::census;
use crate::ids::{QueueId, TenantId};
use crate::store::Store;
pub use crate::store::inspect::cursor_lags::CursorLag;
use crate::store::inspect::cursor_lags::Cursors;
pub use crate::store::inspect::groups::GroupTotals;
pub use crate::store::statistics::group_stats::PartitionStates;

pub const CURSORS_MAX: i64 = 10_000;
/// A request counts queues of this cost in sum, which is about as many pairs of partition and group.
const LIVE_COST_MAX: i64 = 20_000;
/// The consumer groups' totals are cached only if their query took at least this long.
const QUICK: Duration = Duration::from_millis(250);
/// Consumer group totals are cached for this many times the duration of their query. The query therefore occupies a
/// connection for at most a fifth of the time, unless it takes seconds.
const CACHE_TIME_FACTOR: u32 = 4;
/// A query that takes seconds has usually waited for a lock, which must not freeze the lag afterwards.
const CACHE_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct GroupList {
    store: Store,
    totals: Arc<Mutex<HashMap<TenantId, CachedTotals>>>,
    /// Allows only one listing of cursors at a time.
    listing_lock: Arc<Mutex<()>>,
}

#[derive(Clone, Debug)]
struct CachedTotals {
    queried_at: Instant,
    until: Instant,
    totals: Arc<[GroupTotals]>,
}

impl GroupList {
    pub fn new(store: Store) -> GroupList {
        GroupList { store, totals: Arc::default(), listing_lock: Arc::default() }
    }

    /// Returns the totals of every (group, queue) pair that has cursors, sorted by name. If the query is slow, the
    /// result may come from the cache.
    pub async fn totals(&self, tenant: TenantId) -> BrokerResult<Arc<[GroupTotals]>> {
        staged_wait::before_read(&self.store, tenant, None).await?;
        let requested_at = Instant::now();
        let mut cached = with_lock_timeout(self.totals.lock()).await?;
        if let Some(cached) =
            cached.get(&tenant).filter(|cached| cached.queried_at >= requested_at || cached.until > requested_at)
        {
            return Ok(cached.totals.clone());
        }
        let queried_at = Instant::now();
        let totals: Arc<[GroupTotals]> = self.read_totals(tenant).await?.into();
        let cost = queried_at.elapsed();
        let until =
            if cost < QUICK { queried_at } else { Instant::now() + (cost * CACHE_TIME_FACTOR).min(CACHE_TIME_MAX) };
        // Evict expired entries, including those of other tenants.
        cached.retain(|_, cached| cached.until > queried_at);
        cached.insert(tenant, CachedTotals { queried_at, until, totals: totals.clone() });
        Ok(totals)
    }

    async fn read_totals(&self, tenant: TenantId) -> BrokerResult<Vec<GroupTotals>> {
        let (stored, uncounted): (Vec<_>, Vec<_>) =
            self.store.queues_with_groups(tenant).await?.into_iter().partition(|queue| queue.has_results);
        let mut fresh = census::count_live(&self.store, uncounted.iter().map(|queue| queue.due), i64::MAX).await?;
        fresh.extend(census::count_live(&self.store, stored.iter().map(|queue| queue.due), LIVE_COST_MAX).await?);
        let counted: HashSet<QueueId> = fresh.iter().map(|census| census.survey.queue).collect();
        let rest: Vec<_> = stored.iter().map(|queue| queue.due.queue).filter(|id| !counted.contains(id)).collect();
        Ok(self.store.group_totals(&rest, &fresh).await?)
    }

    /// Returns up to [`CURSORS_MAX`] cursors that lag by at least `seconds_min`, worst first.
    pub async fn lagging(&self, tenant: TenantId, seconds_min: f64) -> BrokerResult<Vec<CursorLag>> {
        staged_wait::before_read(&self.store, tenant, None).await?;
        let _guard = with_lock_timeout(self.listing_lock.lock()).await?;
        Ok(self.store.lagging_cursors(tenant, seconds_min, CURSORS_MAX).await?)
    }

    /// Returns a group's cursors, or those in the partitions with one name, sorted by queue and partition. Of more than
    /// [`CURSORS_MAX`], the slowest are kept and come first in their queue.
    pub async fn cursors(
        &self,
        tenant: TenantId,
        group: &str,
        queue: Option<&str>,
        partition: Option<&str>,
    ) -> BrokerResult<CursorList> {
        staged_wait::before_read(&self.store, tenant, None).await?;
        let _guard = with_lock_timeout(self.listing_lock.lock()).await?;
        let which = partition.map_or(Cursors::ByName, Cursors::OfPartition);
        let mut by_name = self.store.cursors_of_group(tenant, group, queue, which, CURSORS_MAX + 1).await?;
        if by_name.len() as i64 <= CURSORS_MAX {
            return Ok(CursorList { cursors: by_name, cut_from: None });
        }
        let mut cursors = match partition {
            None => self.store.cursors_of_group(tenant, group, queue, Cursors::Slowest, CURSORS_MAX / 2).await?,
            Some(_) => Vec::new(),
        };
        let slowest: HashSet<_> = cursors.iter().map(|cursor| cursor.partition).collect();
        by_name.retain(|cursor| !slowest.contains(&cursor.partition));
        by_name.truncate(CURSORS_MAX as usize - cursors.len());
        let cut_from = by_name.last().map(|cursor| cursor.queue.clone());
        cursors.append(&mut by_name);
        cursors.sort_by(|one, other| one.queue.cmp(&other.queue));
        Ok(CursorList { cursors, cut_from })
    }
}

#[derive(Debug)]
pub struct CursorList {
    pub cursors: Vec<CursorLag>,
    /// If cursors were left out, the first queue that may be incomplete.
    pub cut_from: Option<String>,
}
