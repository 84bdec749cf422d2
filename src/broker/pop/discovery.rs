//! Queues by label: which there are, and the feeds of the groups that pop by label here.
//!
//! The queues of a label are read once; afterwards what was made or configured since, at once when this broker hears of it
//! and otherwise twice a second, by an index on the changing transaction. A group meets the queues of its label page by
//! page. From then on a pop costs as much as it finds.
//!
//! A group that asks for a label is subscribed to it in the database: a queue that is made later begins with the group
//! registered, so that its first messages are not lost to a group that begins with what is pushed from now on.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::meter::meter;
use crate::broker::catalog::groups::GroupDirectory;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::concurrency::turns::in_turn;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::label_feed::Feed;
use crate::ids::{GroupId, QueueId};
use crate::store::Store;
use crate::store::catalog::groups::{Registration, SeedWait, StartAt};
use crate::store::catalog::labels::{LabelPosition, Labels};

/// Queues that are met at a time.
const MEET_PAGE: usize = 256;
/// Partitions of each that are looked at with them; the others by its own walk.
const PARTITIONS_EACH: i64 = 16;
/// Feeds of one broker.
const FEEDS_MAX: usize = 10_000;
/// A feed that nobody popped for this long is forgotten; the next pop meets its queues again.
const FEED_IDLE: Duration = Duration::from_secs(120);
/// Pause between two looks at what changed, if nothing was heard.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A cheap clone.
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
    feeds: DashMap<(Labels, String), Arc<Feed>>,
    /// How far labels have been read, and in which generation of the database. Held while they are read, so that what is read
    /// later is also applied later.
    position: Mutex<Option<(u64, LabelPosition)>>,
    epoch: Instant,
}

impl Discovery {
    /// Without feeds.
    pub fn new(store: Store, queues: QueueDirectory, groups: GroupDirectory, ready: ReadyIndex) -> Discovery {
        let (feeds, position, epoch) = (DashMap::new(), Mutex::default(), Instant::now());
        Discovery { inner: Arc::new(Inner { store, queues, groups, ready, feeds, position, epoch }) }
    }

    /// The group's feed, up to date with everything that this broker has heard of, and the group's stored subscription. If there
    /// is none, `wanted` is stored.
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
                let _only_writer = in_turn(feed.meeting.lock()).await?;
                let stored = Box::pin(groups.subscribe_to_label(labels, group, wanted)).await?;
                // A queue that was created just before the subscription is in neither the feed nor the trigger's reach.
                queues.label_news().changed();
                stored
            }
        };
        if queues.label_news().is_unread() {
            Box::pin(self.read_changes(true)).await?;
        }
        Ok((feed, stored))
    }

    async fn feed(&self, labels: &Labels, group: &str) -> BrokerResult<Arc<Feed>> {
        let inner = &self.inner;
        let key = (labels.clone(), group.to_owned());
        let now = inner.epoch.elapsed().as_secs();
        let found = inner.feeds.get(&key).map(|feed| feed.clone());
        if let Some(feed) = found {
            feed.used(now);
            return Ok(feed);
        }
        let mut position = in_turn(inner.position.lock()).await?;
        if let Some(feed) = inner.feeds.get(&key) {
            return Ok(feed.clone());
        }
        if inner.feeds.len() >= FEEDS_MAX {
            self.trim(Duration::ZERO);
            if inner.feeds.len() >= FEEDS_MAX {
                return Err(BrokerError::overloaded("too many combinations of label and consumer group are in use", 5));
            }
        }
        let heard = inner.queues.label_news().heard();
        if position.is_none() || inner.feeds.is_empty() {
            let generation = inner.store.generation().now();
            *position = Some((generation, inner.store.label_position().await?));
            inner.queues.label_news().has_read(heard);
        }
        let queues = inner
            .store
            .find_queues_by_label(labels.tenant, labels.namespace.as_deref(), labels.task.as_deref())
            .await?;
        queues.iter().for_each(|queue| inner.queues.label_news().saw(*queue));
        let feed = Arc::new(Feed::new(key.0.clone(), key.1.clone(), queues));
        feed.used(now);
        inner.feeds.insert(key, feed.clone());
        Ok(feed)
    }

    /// Lets the group meet the next queues of its label; `false` if it has met all.
    pub async fn meet(&self, feed: &Arc<Feed>, wanted: Registration) -> BrokerResult<bool> {
        if !feed.has_fresh() {
            return Ok(false);
        }
        let _meeting = in_turn(feed.meeting.lock()).await?;
        let inner = &self.inner;
        let page = feed.fresh(MEET_PAGE);
        if page.is_empty() {
            return Ok(false);
        }
        let rows = inner.groups.register_all(&page, &feed.group, wanted).await?;
        let met: Vec<_> =
            rows.iter().map(|(queue, row)| (inner.ready.unwalked(*queue, row.id), row.conflation)).collect();
        let unwalked: Vec<_> = met.iter().map(|(group, _)| group.clone()).filter(|group| !group.is_walked()).collect();
        if !unwalked.is_empty() {
            let keys: Vec<(QueueId, GroupId)> = unwalked.iter().map(|group| (group.queue, group.id)).collect();
            let mut candidates = inner.store.first_partitions(&keys, PARTITIONS_EACH).await?;
            let unsure: Vec<_> = candidates.iter().filter(|(_, c)| c.pending).map(|(g, c)| (*g, c.id)).collect();
            if wanted.start == StartAt::End && !unsure.is_empty() {
                // What was written lately looks as if it were there for a group that begins now. Its cursors say.
                inner.store.seed_cursors(&unsure, SeedWait::Long).await?;
                candidates = inner.store.first_partitions(&keys, PARTITIONS_EACH).await?;
            }
            inner.ready.walked_first(&unwalked, candidates, PARTITIONS_EACH).await;
        }
        for queue in page.iter().filter(|queue| !rows.iter().any(|(met, _)| met == *queue)) {
            feed.remove(*queue);
        }
        for (group, conflating) in met {
            feed.meet(group.queue, group.clone(), conflating);
        }
        meter().queues_met.increment(page.len() as u64);
        Ok(true)
    }

    /// Reads what was made or configured and tells every feed. `unread`: only if something was heard that nobody has read.
    async fn read_changes(&self, unread: bool) -> BrokerResult<()> {
        let inner = &self.inner;
        let mut position = in_turn(inner.position.lock()).await?;
        if unread && !inner.queues.label_news().is_unread() {
            return Ok(());
        }
        let Some((read_in, since)) = position.as_ref() else { return Ok(()) };
        let heard = inner.queues.label_news().heard();
        let generation = inner.store.generation().now();
        // Another database may have a shorter history.
        let since = if *read_in == generation { since.clone() } else { LabelPosition::beginning() };
        let (next, changes) = inner.store.label_changes(&since).await?;
        for change in &changes {
            inner.queues.label_news().saw(change.queue);
            for feed in &inner.feeds {
                feed.labelled(change);
            }
        }
        *position = Some((generation, next));
        inner.queues.label_news().has_read(heard);
        Ok(())
    }

    /// Keeps the feeds up to date, for ever: parked pops wait for queues that other brokers make.
    pub async fn run(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let news = self.inner.queues.label_news();
        let pause = async || {
            tokio::select! {
                () = tokio::time::sleep(LOOK_EVERY) => {}
                () = news.arrives() => {}
                () = self.inner.groups.subscriptions_forgotten() => {}
            }
        };
        while stop.run_until_cancelled(pause()).await.is_some() {
            if self.inner.feeds.is_empty() {
                continue;
            }
            for feed in &self.inner.feeds {
                match self.inner.groups.subscribed_to_label(&feed.labels, &feed.group) {
                    // A pop that waits although messages are ready has lost its wake-up.
                    Some(_) => feed.pass_on(),
                    // A waiting pop writes the subscription again: it is due for renewal, or may have been deleted.
                    None => feed.wake_one(),
                }
            }
            let read = self.read_changes(false).await;
            crate::supervisor::count_pass("discovery", read.is_ok());
            if let Err(error) = read {
                tracing::debug!(%error, "could not read queue labels; will retry");
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
        Ok(())
    }

    /// Forgets feeds that no pop has used for a while.
    pub fn trim_idle(&self) {
        self.trim(FEED_IDLE);
    }

    fn trim(&self, idle: Duration) {
        let now = self.inner.epoch.elapsed().as_secs();
        self.inner.feeds.retain(|_, feed| {
            // A pop that holds it, parked or not, keeps it.
            let unused = now.saturating_sub(feed.used_seconds.load(Ordering::Relaxed)) >= idle.as_secs();
            !unused || Arc::strong_count(feed) > 1
        });
    }

    /// Feeds now.
    pub fn feeds(&self) -> usize {
        self.inner.feeds.len()
    }
}
