//! Finds the queues for a pop that selects them by label. A label is a queue's `namespace` or `task` option, which
//! users set to group queues. A [`Feed`] lists the matching queues for one consumer group.
//!
//! The broker reads the full list once. After that, it reads only the queues that were created or reconfigured, which
//! it finds through an index on PostgreSQL transaction ids. It checks for such queues when it is notified, and
//! otherwise twice a second. It registers the group on the matching queues page by page. From then on, the cost of a
//! pop depends only on the queues that have messages.
//!
//! The database stores the group's subscription to the label. When a matching queue is created later, the group is
//! registered on it from the start, and cannot miss its first messages. See `docs/internals/decisions/discovery.md`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::meter::meter;
use crate::broker::catalog::groups::GroupDirectory;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::counted_map::CountedMap;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::Feed;
use crate::broker::ready::ReadyIndex;
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::catalog::groups::{Registration, SeedWait, StartAt};
use crate::store::catalog::labels::{LabelPosition, Labels};

/// The maximum number of queues on which one call of `register_next_page` registers a consumer group.
const REGISTER_PAGE: usize = 256;
/// How many partitions of each queue are checked for messages while a consumer group is registered on it. The remaining
/// partitions are checked in the background.
const PARTITIONS_EACH: i64 = 16;
/// The maximum number of cached queue lists. There is one list per consumer group and queue filter.
const FEEDS_MAX: usize = 10_000;
/// A cached list of the queues that match a pop's filter is dropped after this long without a pop.
const FEED_IDLE: Duration = Duration::from_secs(120);
/// How often the broker polls for queues whose `namespace` or `task` option has changed, if no notification arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Caches the matching queues for pops that select queues by their `namespace` or `task` option. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Discovery {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    queues: QueueDirectory,
    groups: GroupDirectory,
    ready: ReadyIndex,
    /// The key includes the database generation, because a later one may give the queue ids to another tenant.
    feeds: CountedMap<(Labels, String, u64), Arc<Feed>>,
    /// The database's restart counter at the last read of queue changes, and the position that this read reached. The
    /// lock is held during each read, so that changes are applied in order.
    position: Mutex<Option<(u64, LabelPosition)>>,
    epoch: Instant,
}

impl Discovery {
    pub fn new(store: Store, queues: QueueDirectory, groups: GroupDirectory, ready: ReadyIndex) -> Discovery {
        let (feeds, position, epoch) = (CountedMap::default(), Mutex::default(), Instant::now());
        Discovery { inner: Arc::new(Inner { store, queues, groups, ready, feeds, position, epoch }) }
    }

    /// Returns the up-to-date list of queues that match `labels`, and the consumer group's stored subscription to them.
    /// If the group has no subscription yet, `wanted` is stored.
    pub async fn subscribe(
        &self,
        labels: &Labels,
        group: &str,
        wanted: Registration,
    ) -> BrokerResult<(Arc<Feed>, Registration)> {
        let Inner { groups, queues, .. } = &*self.inner;
        let feed = self.feed(labels, group).await?;
        let stored = match groups.subscribed_to_label(labels, group) {
            Some(stored) => stored,
            None => {
                let _only_writer = with_lock_timeout(feed.registration_lock.lock()).await?;
                let stored = Box::pin(groups.subscribe_to_label(labels, group, wanted)).await?;
                // Force a refresh of the queue list. A queue created just before the subscription is not in the list
                // yet, and the database has not registered the group on it automatically.
                queues.label_changes().changed();
                stored
            }
        };
        if queues.label_changes().has_unprocessed() {
            Box::pin(self.read_changes(true)).await?;
        }
        Ok((feed, stored))
    }

    async fn feed(&self, labels: &Labels, group: &str) -> BrokerResult<Arc<Feed>> {
        let inner = &self.inner;
        let key = (labels.clone(), group.to_owned(), inner.store.generation().of_job());
        let now = inner.epoch.elapsed().as_secs();
        let found = inner.feeds.get(&key).map(|feed| feed.clone());
        if let Some(feed) = found {
            feed.used(now);
            return Ok(feed);
        }
        let mut position = with_lock_timeout(inner.position.lock()).await?;
        if let Some(feed) = inner.feeds.get(&key) {
            return Ok(feed.clone());
        }
        if inner.feeds.len() >= FEEDS_MAX {
            self.trim(Duration::ZERO);
            if inner.feeds.len() >= FEEDS_MAX {
                return Err(BrokerError::overloaded("too many combinations of label and consumer group are in use", 5));
            }
        }
        let heard = inner.queues.label_changes().change_count();
        if position.is_none() || inner.feeds.is_empty() {
            let generation = inner.store.generation().current();
            *position = Some((generation, inner.store.label_position().await?));
            inner.queues.label_changes().mark_processed(heard);
        }
        let queues = inner
            .store
            .find_queues_by_label(labels.tenant, labels.namespace.as_deref(), labels.task.as_deref())
            .await?;
        queues.iter().for_each(|(queue, _)| inner.queues.label_changes().note_loaded(*queue));
        let feed = Arc::new(Feed::new(key.0.clone(), key.1.clone(), &queues));
        feed.used(now);
        inner.feeds.insert(key, feed.clone());
        Ok(feed)
    }

    /// Registers the feed's consumer group on up to `REGISTER_PAGE` more of the feed's queues. Returns false if the
    /// group was already registered on all of them.
    pub async fn register_next_page(&self, feed: &Arc<Feed>, wanted: Registration) -> BrokerResult<bool> {
        if !feed.has_pending() {
            return Ok(false);
        }
        let _registering = with_lock_timeout(feed.registration_lock.lock()).await?;
        let inner = &self.inner;
        let page = feed.pending(REGISTER_PAGE);
        if page.is_empty() {
            return Ok(false);
        }
        let rows = inner.groups.register_all(&page, &feed.group, wanted).await?;
        let registered: Vec<_> =
            rows.iter().map(|(queue, row)| (inner.ready.group_without_scan(*queue, row.id), row.conflation)).collect();
        let unscanned: Vec<_> =
            registered.iter().map(|(group, _)| group.clone()).filter(|group| !group.is_scanned()).collect();
        if !unscanned.is_empty() {
            let keys: Vec<(QueueId, GroupId)> = unscanned.iter().map(|group| (group.queue, group.id)).collect();
            let mut candidates = inner.store.first_partitions(&keys, PARTITIONS_EACH).await?;
            let unsure: Vec<_> = candidates.iter().filter(|(_, c)| c.pending).map(|(g, c)| (*g, c.id)).collect();
            if wanted.start == StartAt::End && !unsure.is_empty() {
                // A group that starts at the end has no cursors yet, so a recently written partition can wrongly appear
                // to have messages for it. Create the cursors and read again to get an exact result.
                inner.store.seed_cursors(&unsure, SeedWait::Long).await?;
                candidates = inner.store.first_partitions(&keys, PARTITIONS_EACH).await?;
            }
            inner.ready.seed_groups(&unscanned, candidates, PARTITIONS_EACH).await?;
        }
        for queue in page.iter().filter(|queue| !rows.iter().any(|(registered, _)| registered == *queue)) {
            feed.remove(*queue);
        }
        for (group, conflating) in registered {
            feed.add_registered(group.queue, group.clone(), conflating);
        }
        meter().queues_registered.increment(page.len() as u64);
        Ok(true)
    }

    /// Reads the queues whose `namespace` or `task` option was set or changed since the last call, and updates the
    /// cached queue lists. With `only_if_notified`, it does nothing unless a change has been reported.
    async fn read_changes(&self, only_if_notified: bool) -> BrokerResult<()> {
        let inner = &self.inner;
        let mut position = with_lock_timeout(inner.position.lock()).await?;
        if only_if_notified && !inner.queues.label_changes().has_unprocessed() {
            return Ok(());
        }
        let Some((read_in, since)) = position.as_ref() else { return Ok(()) };
        let heard = inner.queues.label_changes().change_count();
        let generation = inner.store.generation().current();
        // After a restart or failover, the database may have lost recent transactions, so read from the beginning.
        let since = if *read_in == generation { since.clone() } else { LabelPosition::beginning() };
        let (next, changes) = inner.store.label_changes(&since).await?;
        for change in &changes {
            inner.queues.label_changes().note_loaded(change.queue);
            for feed in inner.feeds.iter() {
                feed.labelled(change);
            }
        }
        *position = Some((generation, next));
        inner.queues.label_changes().mark_processed(heard);
        Ok(())
    }

    /// Refreshes the cached queue lists until `stop`, so that long polls see matching queues that other brokers create.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let news = self.inner.queues.label_changes();
        let pause = async || {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = news.wait_for_change() => {}
                () = self.inner.groups.subscriptions_forgotten() => {}
            }
        };
        while stop.run_until_cancelled(pause()).await.is_some() {
            self.drop_outdated();
            if self.inner.feeds.is_empty() {
                continue;
            }
            for feed in self.inner.feeds.iter() {
                match self.inner.groups.subscribed_to_label(&feed.labels, &feed.group) {
                    // Wake a waiting pop if a queue has messages, in case an earlier wake-up was lost.
                    Some(_) => feed.pass_on(),
                    // The group's subscription is due for renewal or may have been deleted. Wake a waiting pop, because
                    // pops renew the subscription in the database.
                    None => feed.wake_one(),
                }
            }
            let read = self.read_changes(false).await;
            crate::supervisor::count_pass("discovery", read.is_ok());
            if let Err(error) = read {
                tracing::debug!(%error, "could not read queue labels; will retry");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Wakes the pops that wait in a feed of an earlier generation, and drops the feed once all have left it.
    fn drop_outdated(&self) {
        let current = self.inner.store.generation().current();
        self.inner.feeds.retain(|(.., generation), feed| {
            if *generation >= current {
                return true;
            }
            let pops = Arc::strong_count(feed) - 1;
            (0..pops).for_each(|_| feed.wake_one());
            pops > 0
        });
    }

    /// Drops the cached queue lists that no pop has used for `FEED_IDLE`.
    pub fn trim_idle(&self) {
        self.trim(FEED_IDLE);
    }

    fn trim(&self, idle: Duration) {
        let now = self.inner.epoch.elapsed().as_secs();
        self.inner.feeds.retain(|_, feed| {
            // Keep the entry while any running or waiting pop holds a reference to it.
            let unused = now.saturating_sub(feed.used_seconds.load(Ordering::Relaxed)) >= idle.as_secs();
            !unused || Arc::strong_count(feed) > 1
        });
    }

    /// Returns the number of cached queue lists. There is one list per consumer group and queue filter.
    pub fn feeds(&self) -> usize {
        self.inner.feeds.len()
    }
}
