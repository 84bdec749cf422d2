//! A cache for the results of expensive queries, which all viewers of the web console share.
//!
//! Each query runs once for all concurrent callers. Slower queries are cached for longer: a result is kept for fifty
//! times as long as its query took, up to two minutes.

use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::broker::concurrency::detached::Detached;
use crate::broker::error::{BrokerError, BrokerResult};

/// A result is cached this many times as long as its query took. Constant polling thus uses 2% of one connection.
const TTL_FACTOR: u32 = 50;
const TTL_MAX: Duration = Duration::from_secs(120);
/// An expired result is still served during its refresh if it was last requested within this time. A result whose query
/// took at least `COSTLY` is served even without a recent request.
const WATCHED_WITHIN: Duration = Duration::from_secs(8);
const COSTLY: Duration = Duration::from_secs(2);
/// An entry is removed when it has not been requested for `TTL_MAX` plus this time.
const STALE_MAX: Duration = Duration::from_secs(120);
/// The maximum number of entries. The least recently used one is evicted first.
const ENTRIES_MAX: usize = 256;

/// Caches query results by key. Cheap to clone.
pub struct ResultCache<K, V>(Arc<Mutex<HashMap<K, Entry<V>>>>);

struct Entry<V> {
    result: watch::Sender<Option<CachedResult<V>>>,
    is_refreshing: Arc<AtomicBool>,
    failure: Arc<Mutex<Option<BrokerError>>>,
    last_used: Instant,
}

#[derive(Clone)]
struct CachedResult<V> {
    value: V,
    until: Instant,
    cost: Duration,
}

impl<K, V> Default for ResultCache<K, V> {
    fn default() -> Self {
        ResultCache(Arc::default())
    }
}

impl<K, V> Clone for ResultCache<K, V> {
    fn clone(&self) -> Self {
        ResultCache(self.0.clone())
    }
}

impl<K, V> fmt::Debug for ResultCache<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResultCache")
    }
}

impl<K: Clone + Eq + Hash, V: Clone + Send + Sync + 'static> ResultCache<K, V> {
    /// Returns the cached result if it is fresh. Otherwise starts `query` in the background, unless a refresh is
    /// already running, and returns the latest available result.
    ///
    /// The caller that starts the query waits up to `wait_max` for it, unless the previous run took longer than
    /// `wait_max`. Other callers never wait. If the query fails when no caller is waiting, the next caller gets the
    /// error.
    pub async fn get_or_refresh(
        &self,
        key: &K,
        wait_max: Duration,
        query: impl Future<Output = BrokerResult<V>> + Send + 'static,
    ) -> BrokerResult<Option<V>> {
        let (result, failure, refresh) = {
            let mut entries = self.0.lock();
            if entries.len() >= ENTRIES_MAX && !entries.contains_key(key) {
                let oldest = entries.iter().min_by_key(|(_, entry)| entry.last_used);
                let oldest = oldest.map(|(key, _)| key.clone());
                oldest.and_then(|oldest| entries.remove(&oldest));
            }
            let now = Instant::now();
            entries.retain(|_, entry| now - entry.last_used < TTL_MAX + STALE_MAX);
            let known = entries.entry(key.clone()).or_insert_with(|| Entry {
                result: watch::channel(None).0,
                is_refreshing: Arc::default(),
                failure: Arc::default(),
                last_used: now,
            });
            if now - std::mem::replace(&mut known.last_used, now) > WATCHED_WITHIN {
                known.result.send_modify(|result| drop(result.take_if(|old| old.until <= now && old.cost < COSTLY)));
            }
            if let Some(result) = known.result.borrow().as_ref().filter(|result| result.until > now) {
                return Ok(Some(result.value.clone()));
            }
            let is_first = !known.is_refreshing.swap(true, Ordering::AcqRel);
            // However the refresh ends, another caller must be able to start the next one.
            let end_refresh = |flag: Arc<AtomicBool>| flag.store(false, Ordering::Release);
            let refresh = is_first.then(|| DropGuard::new(known.is_refreshing.clone(), end_refresh));
            (known.result.clone(), known.failure.clone(), refresh)
        };
        if let Some(refresh) = refresh {
            let is_slow = result.borrow().as_ref().is_some_and(|result| result.cost > wait_max);
            let (sender, failure) = (result.clone(), failure.clone());
            let work = Detached::new(async move {
                let begun = Instant::now();
                let found = query.await.map(|value| {
                    let cost = begun.elapsed();
                    let until = Instant::now() + (cost * TTL_FACTOR).min(TTL_MAX);
                    sender.send_replace(Some(CachedResult { value, cost, until }));
                });
                *failure.lock() = found.err();
                drop(refresh);
                // Wake the callers of `get_or_wait` after a failure too.
                sender.send_modify(|_| {});
            });
            // After a timeout, `work` is dropped, but the query continues in a background task.
            if !is_slow && let Ok(Err(panicked)) = tokio::time::timeout(wait_max, work).await {
                return Err(BrokerError::Failed(panicked.to_string()));
            }
        }
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let last = result.borrow().as_ref().map(|result| result.value.clone());
        Ok(last)
    }

    /// Like [`Self::get_or_refresh`], but without an earlier result, every caller waits for the running query.
    pub async fn get_or_wait(
        &self,
        key: &K,
        wait_max: Duration,
        query: impl Future<Output = BrokerResult<V>> + Send + 'static,
    ) -> BrokerResult<Option<V>> {
        let deadline = tokio::time::Instant::now() + wait_max;
        if let Some(value) = self.get_or_refresh(key, wait_max, query).await? {
            return Ok(Some(value));
        }
        let entry = self.0.lock().get(key).map(|entry| (entry.result.subscribe(), entry.is_refreshing.clone()));
        let Some((mut result, is_refreshing)) = entry else { return Ok(None) };
        let has_ended = result.wait_for(|result| result.is_some() || !is_refreshing.load(Ordering::Acquire));
        let found = tokio::time::timeout_at(deadline, has_ended).await.ok().and_then(Result::ok);
        Ok(found.and_then(|found| found.as_ref().map(|found| found.value.clone())))
    }

    /// The last result of any age, for a query that can build on it.
    pub fn latest(&self, key: &K) -> Option<V> {
        self.0.lock().get(key)?.result.borrow().as_ref().map(|result| result.value.clone())
    }

    /// Replaces the result that [`Self::latest`] has returned with one that the caller has computed. It is already expired.
    pub fn replace_latest(&self, key: &K, value: V) {
        if let Some(entry) = self.0.lock().get_mut(key) {
            entry.last_used = Instant::now();
            entry.result.send_replace(Some(CachedResult { value, until: entry.last_used, cost: Duration::ZERO }));
        }
    }

    /// Invalidates all results after a change to the data. Results of slow queries are only marked as expired, and are
    /// served until their refresh completes.
    pub fn invalidate(&self) {
        self.0.lock().retain(|_, entry| {
            entry.result.send_if_modified(|result| {
                result
                    .as_mut()
                    .filter(|result| result.cost >= COSTLY)
                    .map(|result| result.until = Instant::now())
                    .is_some()
            })
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const LONG: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn callers_share_one_query_and_their_wait_is_bounded() {
        let cache = ResultCache::<&str, i32>::default();
        assert_eq!(cache.get_or_refresh(&"a", Duration::ZERO, pending()).await.unwrap(), None);
        // The first query is still running, so no second one starts.
        assert_eq!(cache.get_or_refresh(&"a", Duration::ZERO, async { Ok(1) }).await.unwrap(), None);
        assert_eq!(cache.get_or_refresh(&"b", LONG, async { Ok(2) }).await.unwrap(), Some(2));
        cache.invalidate();
        assert_eq!(cache.get_or_refresh(&"a", LONG, async { Ok(3) }).await.unwrap(), Some(3));
    }

    #[tokio::test]
    async fn a_failure_is_returned_and_the_next_caller_retries() {
        let cache = ResultCache::<&str, i32>::default();
        assert!(cache.get_or_refresh(&"a", LONG, async { Err(BrokerError::Stopping) }).await.is_err());
        assert_eq!(cache.get_or_refresh(&"a", LONG, async { Ok(1) }).await.unwrap(), Some(1));
    }

    #[tokio::test]
    async fn a_background_failure_is_returned_to_the_next_caller() {
        let (cache, (fail, failed)) = (ResultCache::<&str, i32>::default(), tokio::sync::oneshot::channel());
        assert_eq!(cache.get_or_refresh(&"a", Duration::ZERO, async { failed.await.unwrap() }).await.unwrap(), None);
        fail.send(Err(BrokerError::Stopping)).unwrap();
        tokio::task::yield_now().await;
        assert!(cache.get_or_refresh(&"a", Duration::ZERO, pending()).await.is_err());
    }

    #[tokio::test]
    async fn unused_entries_are_evicted() {
        let cache = ResultCache::<usize, usize>::default();
        for n in 0..2 * ENTRIES_MAX {
            assert_eq!(cache.get_or_refresh(&n, LONG, async move { Ok(n) }).await.unwrap(), Some(n));
        }
        assert_eq!(cache.0.lock().len(), ENTRIES_MAX);
    }
}
