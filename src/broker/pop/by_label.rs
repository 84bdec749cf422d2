//! Pops that read from all queues with a label. A label is a queue's `namespace` or `task` option, which users set to
//! group queues. A [`Feed`] lists the matching queues for one consumer group. [`Discovery`] keeps the feeds up to date,
//! and [`lease`] visits their queues.
//!
//! The broker reads the full list once. After that, it reads only the queues that were created or reconfigured, which
//! it finds through an index on PostgreSQL transaction ids. It checks for such queues when it is notified, and
//! otherwise twice a second. It registers the group on the matching queues page by page. From then on, the cost of a
//! pop depends only on the queues that have messages.
//!
//! The database stores the group's subscription to the label. When a matching queue is created later, the group is
//! registered on it from the start, and cannot miss its first messages.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::claim::{Claims, Leaser, Source, refuse_filter};
use super::limits::Budget;
use super::meter::meter;
use super::request::PopRequest;
use crate::broker::catalog::filter::Filter;
use crate::broker::catalog::groups::GroupDirectory;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::counted_map::CountedMap;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::{Feed, ReadyIndex, Sweep};
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::catalog::groups::{Registration, SeedWait, StartAt};
use crate::store::catalog::labels::{LabelPosition, Labels};
use crate::store::catalog::queues::QueueOptions;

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

/// Caches the matching queues for pops that select queues by their `namespace` or `task` option.
#[derive(Debug)]
pub struct Discovery {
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
    pub fn new(store: Store, queues: QueueDirectory, groups: GroupDirectory, ready: ReadyIndex) -> Arc<Discovery> {
        let (feeds, position, epoch) = (CountedMap::default(), Mutex::default(), Instant::now());
        Arc::new(Discovery { store, queues, groups, ready, feeds, position, epoch })
    }

    /// Returns the up-to-date list of queues that match `labels`, and the consumer group's stored subscription to them.
    /// If the group has no subscription yet, `wanted` is stored. The group is also registered on the queues.
    pub async fn subscribe(
        &self,
        labels: &Labels,
        group: &str,
        wanted: Registration,
        filter: Option<&Arc<Filter>>,
    ) -> BrokerResult<(Arc<Feed>, Registration)> {
        let Discovery { groups, queues, .. } = self;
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
        // A group that reads only new messages (`StartAt::End`) was registered on all matching queues when it
        // subscribed. If it has since been deleted from a queue, it restarts there at this request's start position.
        let wanted = if stored.start == StartAt::End { wanted } else { stored };
        while feed.has_pending() && Box::pin(self.register_next_page(&feed, wanted, filter)).await? {
            // A group that starts at the time of this pop must be registered on all queues now. For other groups, one
            // queue that may have messages is enough.
            if wanted.start != StartAt::End && feed.ready() > 0 {
                break;
            }
        }
        Ok((feed, stored))
    }

    async fn feed(&self, labels: &Labels, group: &str) -> BrokerResult<Arc<Feed>> {
        let key = (labels.clone(), group.to_owned(), self.store.generation().of_job());
        let now = self.epoch.elapsed().as_secs();
        let found = self.feeds.get(&key).map(|feed| feed.clone());
        if let Some(feed) = found {
            feed.used(now);
            return Ok(feed);
        }
        let mut position = with_lock_timeout(self.position.lock()).await?;
        if let Some(feed) = self.feeds.get(&key) {
            return Ok(feed.clone());
        }
        if self.feeds.len() >= FEEDS_MAX {
            self.trim(Duration::ZERO);
            if self.feeds.len() >= FEEDS_MAX {
                return Err(BrokerError::overloaded("too many combinations of label and consumer group are in use", 5));
            }
        }
        let heard = self.queues.label_changes().change_count();
        if position.is_none() || self.feeds.is_empty() {
            let generation = self.store.generation().current();
            *position = Some((generation, self.store.label_position().await?));
            self.queues.label_changes().mark_processed(heard);
        }
        let queues =
            self.store.find_queues_by_label(labels.tenant, labels.namespace.as_deref(), labels.task.as_deref()).await?;
        queues.iter().for_each(|(queue, _)| self.queues.label_changes().note_loaded(*queue));
        let feed = Arc::new(Feed::new(key.0.clone(), key.1.clone(), &queues));
        feed.used(now);
        self.feeds.insert(key, feed.clone());
        Ok(feed)
    }

    /// Registers the feed's consumer group on up to `REGISTER_PAGE` more of the feed's queues. Returns false if the
    /// group was already registered on all of them.
    async fn register_next_page(
        &self,
        feed: &Arc<Feed>,
        wanted: Registration,
        filter: Option<&Arc<Filter>>,
    ) -> BrokerResult<bool> {
        let _registering = with_lock_timeout(feed.registration_lock.lock()).await?;
        let page = feed.pending(REGISTER_PAGE);
        if page.is_empty() {
            return Ok(false);
        }
        let rows = self.groups.register_all(&page, &feed.group, wanted, filter).await?;
        let registered: Vec<_> = rows
            .iter()
            .map(|(queue, stored)| (self.ready.groups.get_or_create(*queue, stored.row.id), stored))
            .collect();
        let unscanned: Vec<_> =
            registered.iter().map(|(group, _)| group.clone()).filter(|group| !group.is_scanned()).collect();
        if !unscanned.is_empty() {
            let keys: Vec<(QueueId, GroupId)> = unscanned.iter().map(|group| (group.queue, group.id)).collect();
            let mut candidates = self.store.first_partitions(&keys, PARTITIONS_EACH).await?;
            let unsure: Vec<_> = candidates.iter().filter(|(_, c)| c.pending).map(|(g, c)| (*g, c.id)).collect();
            if wanted.start == StartAt::End && !unsure.is_empty() {
                // A group that starts at the end has no cursors yet, so a recently written partition can wrongly appear
                // to have messages for it. Create the cursors and read again to get an exact result.
                self.store.seed_cursors(&unsure, SeedWait::Long).await?;
                candidates = self.store.first_partitions(&keys, PARTITIONS_EACH).await?;
            }
            self.ready.scanner.seed(&unscanned, candidates, PARTITIONS_EACH).await?;
        }
        for queue in page.iter().filter(|queue| !rows.iter().any(|(registered, _)| registered == *queue)) {
            feed.remove(*queue);
        }
        for (group, stored) in registered {
            feed.add_registered(group.queue, group.clone(), stored.row.conflation, stored.filter.clone());
        }
        meter().queues_registered.increment(page.len() as u64);
        Ok(true)
    }

    /// Reads the queues whose `namespace` or `task` option was set or changed since the last call, and updates the
    /// cached queue lists. With `only_if_notified`, it does nothing unless a change has been reported.
    async fn read_changes(&self, only_if_notified: bool) -> BrokerResult<()> {
        let mut position = with_lock_timeout(self.position.lock()).await?;
        if only_if_notified && !self.queues.label_changes().has_unprocessed() {
            return Ok(());
        }
        let Some((read_in, since)) = position.as_ref() else { return Ok(()) };
        let heard = self.queues.label_changes().change_count();
        let generation = self.store.generation().current();
        // After a restart or failover, the database may have lost recent transactions, so read from the beginning.
        let since = if *read_in == generation { since.clone() } else { LabelPosition::beginning() };
        let (next, changes) = self.store.label_changes(&since).await?;
        for change in &changes {
            self.queues.label_changes().note_loaded(change.queue);
            for feed in self.feeds.iter() {
                feed.labelled(change);
            }
        }
        *position = Some((generation, next));
        self.queues.label_changes().mark_processed(heard);
        Ok(())
    }

    /// Refreshes the cached queue lists until `stop`, so that long polls see matching queues that other brokers create.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let news = self.queues.label_changes();
        let pause = async || {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = news.wait_for_change() => {}
                () = self.groups.subscriptions_forgotten() => {}
            }
        };
        while stop.run_until_cancelled(pause()).await.is_some() {
            self.drop_outdated();
            if self.feeds.is_empty() {
                continue;
            }
            for feed in self.feeds.iter() {
                match self.groups.subscribed_to_label(&feed.labels, &feed.group) {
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
        let current = self.store.generation().current();
        self.feeds.retain(|(.., generation), feed| {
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
        let now = self.epoch.elapsed().as_secs();
        self.feeds.retain(|_, feed| {
            // Keep the entry while any running or waiting pop holds a reference to it.
            let unused = now.saturating_sub(feed.used_seconds.load(Ordering::Relaxed)) >= idle.as_secs();
            !unused || Arc::strong_count(feed) > 1
        });
    }

    /// Returns the number of cached queue lists. There is one list per consumer group and queue filter.
    pub fn feeds(&self) -> usize {
        self.feeds.len()
    }
}

/// Leases messages of one priority from the feed's queues, up to the pop's limits. `conflation` is that of the whole
/// response. Returns the groups that were found deleted, and the priority that the pop has passed over.
pub(super) async fn lease(
    leaser: &Leaser,
    request: &PopRequest,
    feed: &Arc<Feed>,
    conflation: bool,
    claims: &mut Claims,
) -> BrokerResult<(Vec<GroupId>, Option<i32>)> {
    let sizes = request.sizes;
    let widest = sizes.width(conflation).max(sizes.width(false));
    let shared_lease = leaser.shared_lease(request, widest, conflation);
    // The first queue that has messages decides the size of the batch.
    let mut messages = i64::MAX;
    let (mut gone, mut sweep) = (Vec::new(), Sweep::new(request.low_priority_batch == Some(0)));
    loop {
        let taken = i64::try_from(claims.spans.len()).unwrap_or(i64::MAX);
        if messages <= 0 || taken >= widest || claims.deadline.has_passed() {
            break;
        }
        let Some(visit) = feed.visit_next(&mut sweep) else { break };
        let (group, conflating) = (&visit.group, visit.conflating);
        let Some(queue) = Box::pin(leaser.queues.find_by_id(group.queue)).await? else {
            feed.remove(group.queue);
            continue;
        };
        let is_accepted = request.accepts(visit.filter.as_deref());
        if claims
            .spans
            .first()
            .is_some_and(|span| !is_accepted || !share_lease(request, &span.queue.options, &queue.options))
        {
            feed.put_back(&visit);
            break;
        }
        let batch = if conflating { sizes.batch } else { request.sizes_with(&leaser.autopilot, &queue, group).batch };
        let batch = sweep.higher_priority().and(request.low_priority_batch).map_or(batch, |most| batch.min(most));
        let mut budget = Budget { messages: messages.min(batch), partitions: sizes.width(conflating) - taken };
        let source = Source { request, queue: &queue, group, conflating, filter: visit.filter.as_ref(), shared_lease };
        let claimed = if is_accepted {
            leaser.lease(source, &mut budget, claims).await
        } else {
            claims.gone = Some(group.id);
            Box::pin(refuse_filter(&leaser.store, request, &queue, visit.filter.as_deref())).await
        };
        let is_served = claims.spans.last().is_some_and(|span| span.group == group.id);
        // A failure counts too, so that a queue whose pops always fail leaves the relief pops to the others.
        if is_served || claimed.is_err() {
            feed.note_served(&mut sweep);
        }
        // An unordered queue looks empty while the next pop leases from its only partition. If it were unlisted
        // then, further pops would take messages of a lower priority.
        if !is_served || queue.options.ordered || !feed.has_priorities() {
            feed.settle(group);
        }
        claimed?;
        if claims.is_before_suspect {
            feed.put_back(&visit);
        }
        if budget.messages < messages.min(batch) {
            messages = budget.messages;
        }
        gone.extend(claims.gone.take());
        meter().queues_visited.increment(1);
    }
    Ok((gone, sweep.higher_priority()))
}

/// One lease covers only one kind of queue. A worker renews it as a whole, so it also needs a single length.
fn share_lease(request: &PopRequest, one: &QueueOptions, other: &QueueOptions) -> bool {
    one.ordered == other.ordered
        && (!request.worker.prefers_lease_time || request.lease_seconds_on(one) == request.lease_seconds_on(other))
}
