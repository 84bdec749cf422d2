//! Read-only queries about queues and messages.
//!
//! Listings of queues read precomputed snapshots from `queen.stats`, so a request that a dashboard polls costs at most
//! one row per queue. The details of a single queue or message come from live data. At most two queries scan the
//! partitions of a queue concurrently. They list a bounded number of partitions, but their totals are exact.

pub mod analytics;
pub mod fetch;
pub mod groups;
pub mod log;
pub(in crate::broker) mod message;
mod message_status;
pub mod messages;
pub mod push_order;
pub mod search;
pub mod tail;
pub mod traces;

use std::sync::Arc;

use chrono::{DateTime, Utc};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::broker::activity::counters::Activity;
use crate::broker::catalog::queues::Queue;
use crate::broker::catalog::staged_wait;
use crate::broker::concurrency::lock_timeout::with_lock_timeout;
use crate::broker::concurrency::memory::Memory;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::messages::encryption::Encryption;
use crate::broker::reports::statistics::census;
use crate::broker::reports::statistics::snapshots::{Refreshed, Statistics};
use crate::broker::staged::letters::StagedLetters;
use crate::ids::{IdSpace, QueueId, QueueName, TenantId};
use crate::store::Store;
pub use crate::store::catalog::queues::QueueFilter;
use crate::store::database::row_meter;
pub use crate::store::inspect::changed_partitions::{ChangedPartition, SafeTime};
pub use crate::store::inspect::log::BackloggedPartition;
pub use crate::store::inspect::queues::{
    Label, LabelSummary, Overview, PartitionDepth, PartitionDetail, QueueSummary, Spread,
};
use crate::store::statistics::census::Census;
use crate::store::statistics::schedule::Due;

/// The maximum number of partitions in one response.
pub const PARTITIONS_LISTED_MAX: usize = 10_000;
/// A queue's segments are counted exactly up to this number. Larger counts come from the periodic statistics.
const SEGMENTS_COUNTED_MAX: i64 = 10_000;
const PAGE_PARTITIONS: i64 = 1_000;
/// At most this many requests scan a queue's partitions concurrently, and at most `SCANS_WAITING_MAX` more may wait.
const SCANS_MAX: usize = 2;
const SCANS_WAITING_MAX: usize = 64;

#[derive(Clone, Debug)]
pub struct Inspection {
    pub(in crate::broker) store: Store,
    pub(in crate::broker) statistics: Statistics,
    activity: Arc<Activity>,
    pub(in crate::broker) encryption: Encryption,
    memory: Memory,
    scans: Arc<Semaphore>,
    /// Limits the number of requests that wait for a permit of `scans`.
    waiting: Arc<Semaphore>,
    safe_floor_ms: u64,
}

/// A queue with its partitions.
#[derive(Clone, Debug)]
pub struct QueueDetail {
    pub queue: Queue,
    /// Up to [`PARTITIONS_LISTED_MAX`] partitions, in name order.
    pub partitions: Vec<PartitionDetail>,
    /// The totals over all partitions, including those that are not listed.
    pub totals: Totals,
    /// The number of segments. It is exact up to 10,000, and otherwise comes from the periodic statistics.
    pub segments: i64,
    /// The stored payload bytes, as last measured by the periodic statistics.
    pub retained_bytes: i64,
}

/// Message counts by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Retained messages.
    pub total: i64,
    /// Messages that the slowest consumer group has not completed.
    pub pending: i64,
    /// The pending messages that are under a live lease.
    pub processing: i64,
    pub dead_letters: i64,
    /// Retained messages that are neither pending nor dead-lettered.
    pub completed: i64,
}

impl Totals {
    /// Builds the totals, and computes `completed` from the other counts.
    pub fn new(total: i64, pending: i64, processing: i64, dead_letters: i64) -> Totals {
        let completed = (total - pending - dead_letters).max(0);
        Totals { total, pending, processing, dead_letters, completed }
    }
}

impl From<&PartitionDetail> for Totals {
    fn from(p: &PartitionDetail) -> Totals {
        Totals::new(p.total, p.pending, p.processing, p.dead_letters)
    }
}

impl From<&QueueSummary> for Totals {
    fn from(q: &QueueSummary) -> Totals {
        Totals::new(q.total, q.pending, q.processing, q.dead_letters)
    }
}

impl From<&Overview> for Totals {
    fn from(o: &Overview) -> Totals {
        let Overview { total, pending, processing, dead_letters, completed, .. } = *o;
        Totals { total, pending, processing, dead_letters, completed }
    }
}

/// The backlog of a queue, or of one of its consumer groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// The number of messages that have not been completed yet.
    pub pending: i64,
    /// The pending messages that are under a live lease.
    pub processing: i64,
    /// The pending messages that wait for neither an ack nor, on an unordered queue, a retry.
    pub ready: i64,
    /// The number of partitions with pending messages.
    pub partitions_pending: i64,
    /// The number of partitions with ready messages.
    pub partitions_ready: i64,
    /// Whether the group receives only the newest message of each partition.
    pub conflation: bool,
    /// The partitions in name order. If there are more than [`PARTITIONS_LISTED_MAX`], only those with pending messages
    /// are listed, up to the same limit.
    pub partitions: Vec<PartitionDepth>,
}

impl Depth {
    fn add(&mut self, partition: PartitionDepth, listed: &mut Listed) {
        self.pending += partition.pending;
        self.processing += partition.processing;
        self.partitions_pending += i64::from(partition.pending > 0);
        self.partitions_ready += i64::from(partition.ready > 0);
        self.ready += partition.ready;
        if *listed == Listed::All && self.partitions.len() == PARTITIONS_LISTED_MAX {
            *listed = Listed::Pending;
            self.partitions.retain(|partition| partition.pending > 0);
        }
        let is_wanted = *listed == Listed::All || partition.pending > 0;
        if is_wanted && self.partitions.len() < PARTITIONS_LISTED_MAX {
            self.partitions.push(partition);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Listed {
    All,
    Pending,
}

/// The pagination cursor for a listing of changed partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum After {
    /// Continues after this partition name.
    Name(String),
    /// Continues after this last-write time and partition name.
    Write(DateTime<Utc>, String),
}

impl Inspection {
    pub fn new(
        store: Store,
        statistics: Statistics,
        activity: Arc<Activity>,
        encryption: Encryption,
        memory: Memory,
        safe_floor_ms: u64,
    ) -> Inspection {
        let [scans, waiting] = [SCANS_MAX, SCANS_WAITING_MAX].map(|permits| Arc::new(Semaphore::new(permits)));
        Inspection { store, statistics, activity, encryption, memory, scans, waiting, safe_floor_ms }
    }

    pub fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    pub fn ids(&self) -> IdSpace {
        self.store.ids()
    }

    /// Returns the totals over the queues that match the filter.
    pub async fn overview(&self, filter: &QueueFilter) -> BrokerResult<Overview> {
        self.include_staged(filter.tenant, filter.queue.as_deref()).await?;
        self.statistics.freshen().await?;
        Ok(self.store.overview(filter).await?)
    }

    /// Lists queues with their message counts, in name order. If `cached` is set, the counts may be outdated.
    pub async fn queues(
        &self,
        filter: &QueueFilter,
        cached: bool,
        limit: i64,
        offset: i64,
    ) -> BrokerResult<Vec<QueueSummary>> {
        if !cached {
            self.include_staged(filter.tenant, filter.queue.as_deref()).await?;
            self.statistics.freshen().await?;
        }
        Ok(self.store.queue_summaries(filter, limit, offset).await?)
    }

    /// Lists the values of the `namespace` or `task` option, which are tags for grouping queues, with totals for each.
    pub async fn labels(&self, tenant: TenantId, label: Label) -> BrokerResult<Vec<LabelSummary>> {
        self.include_staged(tenant, None).await?;
        self.statistics.freshen().await?;
        Ok(self.store.label_summaries(tenant, label).await?)
    }

    /// Reads the live state of a queue and its partitions. Returns `None` if the queue does not exist.
    pub async fn queue(&self, name: QueueName<&str>) -> BrokerResult<Option<QueueDetail>> {
        self.include_staged(name.tenant, Some(name.name)).await?;
        let Some(queue) = self.find(name).await? else { return Ok(None) };
        let _permit = self.scan_permit().await?;
        let (mut partitions, mut totals) = (Vec::<PartitionDetail>::new(), Totals::default());
        let mut is_whole = false;
        while !is_whole && partitions.len() < PARTITIONS_LISTED_MAX {
            let after = partitions.last().map(|partition| partition.name.clone());
            let page = self.store.partition_details(queue.id, after.as_deref(), PAGE_PARTITIONS).await?;
            is_whole = (page.len() as i64) < PAGE_PARTITIONS;
            for partition in &page {
                let own = Totals::from(partition);
                totals.total += own.total;
                totals.pending += own.pending;
                totals.processing += own.processing;
                totals.dead_letters += own.dead_letters;
                totals.completed += own.completed;
            }
            partitions.extend(page);
            row_meter::keep();
        }
        if !is_whole {
            totals = self.scan_totals(queue.id).await?;
        }
        // Counted after the partitions, so that a message which is stored meanwhile does not count twice.
        let staged = self.store.count_staged_messages(name).await?;
        totals.total += staged;
        totals.pending += staged;
        let filter = QueueFilter { tenant: name.tenant, queue: Some(name.name.to_owned()), ..QueueFilter::default() };
        let sizes = self.store.queue_summaries(&filter, 1, 0).await?.into_iter().next();
        let (segments, retained_bytes) = sizes.map_or((0, 0), |sizes| (sizes.segments, sizes.retained_bytes));
        let counted = self.store.count_segments(queue.id, SEGMENTS_COUNTED_MAX).await?;
        let segments = if counted < SEGMENTS_COUNTED_MAX { counted } else { segments.max(counted) };
        Ok(Some(QueueDetail { queue, partitions, totals, segments, retained_bytes }))
    }

    async fn scan_totals(&self, queue: QueueId) -> BrokerResult<Totals> {
        let dead_letters = self.store.count_dead_letters(queue).await?;
        let counted = census::count_live(&self.store, [Due { queue, cost: 0 }], i64::MAX).await?;
        Ok(counted.first().map_or_default(|Census { survey, backlog, .. }| {
            Totals::new(survey.appended - survey.evicted, backlog.pending, backlog.processing, dead_letters)
        }))
    }

    /// Returns the backlog of a queue or of one of its groups, or `None` if the queue does not exist.
    pub async fn depth(&self, name: QueueName<&str>, group: Option<&str>) -> BrokerResult<Option<Depth>> {
        const PAGE: i64 = 5_000;
        // Storing the staged messages may create the queue, and drops their duplicates.
        staged_wait::before_read(&self.store, name.tenant, Some(name.name)).await?;
        let Some(queue) = self.find(name).await? else { return Ok(None) };
        let policy = match group {
            Some(group) => Some(self.store.group_policy(queue.id, group).await?),
            None => None,
        };
        let _permit = self.scan_permit().await?;
        let conflation = policy.flatten().is_some_and(|(_, conflation)| conflation);
        let key = policy.map(|policy| policy.map(|(id, _)| id));
        let (mut depth, mut listed) = (Depth { conflation, ..Depth::default() }, Listed::All);
        let mut after: Option<String> = None;
        loop {
            let page = self.store.partition_depths(queue.id, key, after.as_deref(), PAGE).await?;
            let is_last = (page.len() as i64) < PAGE;
            after = page.last().map(|partition| partition.name.clone());
            page.into_iter().for_each(|partition| depth.add(partition, &mut listed));
            if listed == Listed::All {
                row_meter::keep();
            }
            if is_last {
                return Ok(Some(depth));
            }
        }
    }

    /// Returns the partitions with the largest backlog. It searches `queue` if given, and otherwise the queues with the
    /// most pending messages.
    pub async fn largest_backlogs(
        &self,
        tenant: TenantId,
        queue: Option<&str>,
        limit: i64,
    ) -> BrokerResult<Vec<BackloggedPartition>> {
        self.include_staged(tenant, queue).await?;
        self.statistics.freshen().await?;
        let _permit = self.scan_permit().await?;
        Ok(self.store.lagging_partitions(tenant, queue, limit).await?)
    }

    /// Returns a time such that all earlier writes are already visible. A client that lists changed partitions can pass
    /// it as `since` in its next request. Call this before [`Inspection::changed`], or the client could miss a write.
    pub async fn safe_time(&self) -> BrokerResult<SafeTime> {
        Ok(self.store.safe_time(self.safe_floor_ms).await?)
    }

    /// Returns one page of a queue's partitions, ordered by last write if `since` is given and otherwise by name. The
    /// variant of `after` must match that order. Returns `None` if the queue does not exist.
    pub async fn changed(
        &self,
        name: QueueName<&str>,
        since: Option<DateTime<Utc>>,
        after: Option<&After>,
        limit: i64,
    ) -> BrokerResult<Option<Vec<ChangedPartition>>> {
        let Some(queue) = self.find(name).await? else { return Ok(None) };
        let page = match (since, after) {
            (Some(since), Some(After::Write(at, name))) => {
                let _permit = self.scan_permit().await?;
                self.store.partitions_by_write(queue.id, since, Some((*at, name)), limit).await?
            }
            (Some(since), _) => {
                let _permit = self.scan_permit().await?;
                self.store.partitions_by_write(queue.id, since, None, limit).await?
            }
            (None, Some(After::Name(name))) => self.store.partitions_by_name(queue.id, Some(name), limit).await?,
            (None, _) => self.store.partitions_by_name(queue.id, None, limit).await?,
        };
        // Keep these rows counted against the memory budget, because the request may hold them while it reads more
        // pages.
        row_meter::keep();
        Ok(Some(page))
    }

    /// Returns the messages pushed and acknowledged per second over the last five minutes, by one tenant or by all.
    pub async fn recent_rates(&self, tenant: Option<TenantId>) -> BrokerResult<(f64, f64)> {
        let (pushed, acked) = match tenant {
            None => self.store.recent_operations().await?,
            Some(tenant) => self.store.recent_operations_of(tenant).await?,
        };
        let rate = |count: f64| (count / 300.0 * 100.0).round() / 100.0;
        Ok((rate(pushed), rate(acked)))
    }

    /// Recomputes the saved statistics of the queues, and returns what was refreshed and the new totals.
    pub async fn refresh(&self) -> BrokerResult<(Refreshed, Overview)> {
        let done = self.statistics.refresh().await?;
        Ok((done, self.store.overview(&QueueFilter::default()).await?))
    }

    /// Lets the following read see the dead letters and messages that applications have committed from SQL.
    async fn include_staged(&self, tenant: TenantId, queue: Option<&str>) -> BrokerResult<()> {
        staged_wait::before_read(&self.store, tenant, queue).await?;
        let letters = StagedLetters {
            store: &self.store,
            encryption: &self.encryption,
            memory: &self.memory,
            activity: &self.activity,
        };
        letters.store_before_read(tenant, queue).await;
        Ok(())
    }

    /// Reads a queue from the database instead of the cache, because another broker may have changed or deleted it.
    pub(in crate::broker) async fn find(&self, name: QueueName<&str>) -> BrokerResult<Option<Queue>> {
        Ok(self.store.find_queues(&[name.to_owned()]).await?.into_iter().next().map(Arc::new))
    }

    /// Waits for a permit to scan partitions. Fails if too many requests are already waiting.
    pub(in crate::broker) async fn scan_permit(&self) -> BrokerResult<SemaphorePermit<'_>> {
        if let Ok(permit) = self.scans.try_acquire() {
            return Ok(permit);
        }
        let too_many = |_| BrokerError::overloaded("too many listing requests are in progress", 2);
        let _waiting = self.waiting.try_acquire().map_err(too_many)?;
        with_lock_timeout(self.scans.acquire()).await?.map_err(|_| BrokerError::Stopping)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_depth_lists_all_partitions_or_only_those_with_a_backlog() {
        for (count, listed) in [(PARTITIONS_LISTED_MAX, PARTITIONS_LISTED_MAX), (PARTITIONS_LISTED_MAX + 1, 1_001)] {
            let (mut depth, mut mode) = (Depth::default(), Listed::All);
            for n in 0..count {
                let pending = i64::from(n % 10 == 0);
                depth
                    .add(PartitionDepth { name: format!("{n:06}"), pending, processing: 0, ready: pending }, &mut mode);
            }
            assert_eq!(depth.partitions.len(), listed, "{count}");
            assert_eq!(depth.partitions_pending, count.div_ceil(10) as i64);
            assert_eq!((depth.pending, depth.partitions_ready), (depth.partitions_pending, depth.partitions_pending));
        }
    }

    #[test]
    fn completed_is_what_subtraction_leaves() {
        assert_eq!(Totals::new(10, 3, 1, 2).completed, 5);
        assert_eq!(Totals::new(1, 1, 0, 5).completed, 0);
    }
}
