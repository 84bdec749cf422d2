//! Provides the data for the pages of the web console.
//!
//! The results of expensive queries are cached and shared among all viewers. A slow query does not delay a page: a
//! method returns `None` if its result is not cached and does not arrive within 20 ms. The page then shows the value as
//! unknown until a later refresh.

pub mod doctor;
mod groups;
mod jobs;
mod messages;
pub mod new_letters;
pub mod trends;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::broker::catalog::queues::Queue;
use crate::broker::concurrency::result_cache::ResultCache;
use crate::broker::dead_letters::DeadLetters;
use crate::broker::dead_letters::causes::{Cause, LetterLine, LetterSelection};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::broker::reports::inspect::analytics::{BrokerPoint, DatabaseReport, Window};
use crate::broker::reports::inspect::groups::GroupList;
use crate::broker::reports::inspect::messages::MessageFilter;
use crate::broker::reports::inspect::search::Search;
use crate::broker::reports::inspect::{Inspection, Overview, QueueFilter, QueueSummary};
use crate::broker::reports::jobs::search::{FoundJob, JobKind, JobSearch, Scanned};
use crate::broker::reports::jobs::{JobPage, JobRange};
use crate::broker::reports::problems::Problems;
use crate::ids::{GroupId, QueueId, QueueName, TenantId};
use crate::store::Store;
pub use crate::store::admin::seek_preview::SeekPreview;
use crate::store::admin::seeks::SeekTo;
pub use crate::store::catalog::queues::QueueOptions;
pub use crate::store::inspect::console::{GroupPosition, LetterName, QueueAtMinute, QueueOrder, RankedQueue};
pub use crate::store::inspect::messages::GroupFailure;
pub use crate::store::inspect::state::{FeaturesInUse, Tallied, Tally};
use crate::store::streams::queries::QuerySummary;
pub use groups::Groups;
pub use messages::MessageList;
use new_letters::NewLetters;
use trends::{Period, Subject, Trends};

/// How long a page waits for an uncached result. After that, it renders without the value and fetches it on a later
/// refresh.
const QUERY_WAIT: Duration = Duration::from_millis(20);
/// The maximum number of queues on one console page.
pub const QUEUES_MAX: usize = 60;
/// The preview of a seek reads at most this many partitions.
const PREVIEW_PARTITIONS: i64 = 200_000;

type QueuePage = (TenantId, String, QueueOrder, i64);
type Seek = (String, QueueName, Option<String>, SeekTo);
/// The end of a time range, and the per-minute statistics of some queues within that range.
pub type QueueMinutes = (DateTime<Utc>, Arc<[QueueAtMinute]>);
type TrendQuery = (Option<(TenantId, Vec<Subject>)>, Period);
type PartitionPage = (QueueId, String, String, i64);

#[derive(Clone, Debug)]
pub struct Console {
    store: Store,
    inspection: Inspection,
    group_list: GroupList,
    dead_letters: DeadLetters,
    caches: Caches,
    problems: Arc<Problems>,
}

#[derive(Clone, Debug, Default)]
struct Caches {
    overview: ResultCache<TenantId, Overview>,
    features: ResultCache<TenantId, FeaturesInUse>,
    groups: ResultCache<TenantId, Arc<Groups>>,
    queues: ResultCache<QueuePage, Arc<[RankedQueue]>>,
    busiest: ResultCache<(TenantId, i64), Arc<[RankedQueue]>>,
    places: ResultCache<PartitionPage, Arc<[GroupPosition]>>,
    causes: ResultCache<LetterSelection, Arc<[Cause]>>,
    tallies: ResultCache<(Tallied, TenantId, String), Arc<[Tally]>>,
    stream_queries: ResultCache<(TenantId, String), Arc<[QuerySummary]>>,
    messages: ResultCache<MessageFilter, Arc<MessageList>>,
    jobs: ResultCache<(QueueName, JobRange), Arc<JobPage>>,
    job_searches: ResultCache<(JobKind, JobSearch), Arc<Scanned<FoundJob>>>,
    searches: ResultCache<Search, Arc<MessageList>>,
    previews: ResultCache<Seek, Option<SeekPreview>>,
    summaries: ResultCache<QueueName, Option<QueueSummary>>,
    letters: ResultCache<(LetterSelection, i64, i64), Vec<LetterLine>>,
    minutes: ResultCache<(TenantId, Vec<String>, TimeDelta), QueueMinutes>,
    broker_minutes: ResultCache<(DateTime<Utc>, TimeDelta), Vec<BrokerPoint>>,
    trends: ResultCache<TrendQuery, Arc<Trends>>,
    new_letters: ResultCache<TenantId, Arc<[NewLetters]>>,
    database: ResultCache<(), Arc<DatabaseReport>>,
    /// The latest time that was passed to [`Console::forget_before`], in microseconds.
    forgotten_before: Arc<AtomicI64>,
}

impl Console {
    pub fn new(
        store: Store,
        inspection: Inspection,
        group_list: GroupList,
        dead_letters: DeadLetters,
        problems: Arc<Problems>,
    ) -> Console {
        Console { store, inspection, group_list, dead_letters, caches: Caches::default(), problems }
    }

    /// Returns the totals over all queues of a tenant.
    pub async fn overview(&self, tenant: TenantId) -> BrokerResult<Option<Overview>> {
        let inspection = self.inspection.clone();
        let filter = QueueFilter { tenant, ..QueueFilter::default() };
        let find = async move { inspection.overview(&filter).await };
        self.caches.overview.get_or_refresh(&tenant, QUERY_WAIT, find).await
    }

    pub async fn features_in_use(&self, tenant: TenantId) -> BrokerResult<Option<FeaturesInUse>> {
        let store = self.store.clone();
        let find = async move { Ok(store.features_in_use(tenant).await?) };
        self.caches.features.get_or_refresh(&tenant, QUERY_WAIT, find).await
    }

    /// Returns one page of counts: key-value keys per namespace, or timers per queue. It includes the first row of the
    /// next page.
    pub async fn tallies(&self, of: Tallied, tenant: TenantId, from: &str) -> BrokerResult<Option<Arc<[Tally]>>> {
        let (store, first) = (self.store.clone(), from.to_owned());
        let find = async move { Ok(store.tallies(of, tenant, &first, QUEUES_MAX as i64 + 1).await?.into()) };
        self.caches.tallies.get_or_refresh(&(of, tenant, from.to_owned()), QUERY_WAIT, find).await
    }

    /// Returns a page of the tenant's stream-processing queries, plus the first row of the next page.
    pub async fn stream_queries(&self, tenant: TenantId, from: &str) -> BrokerResult<Option<Arc<[QuerySummary]>>> {
        let (store, first) = (self.store.clone(), from.to_owned());
        let find = async move { Ok(store.query_summaries(tenant, &first, QUEUES_MAX as i64 + 1).await?.into()) };
        self.caches.stream_queries.get_or_refresh(&(tenant, from.to_owned()), QUERY_WAIT, find).await
    }

    /// Returns the backlog and lag of every consumer group.
    pub async fn groups(&self, tenant: TenantId) -> BrokerResult<Option<Arc<Groups>>> {
        let list = self.group_list.clone();
        let find = async move {
            let totals = list.totals(tenant).await?;
            let ordered = tokio::task::spawn_blocking(move || Arc::new(Groups::new(totals.to_vec())));
            ordered.await.map_err(|error| BrokerError::Failed(error.to_string()))
        };
        self.caches.groups.get_or_refresh(&tenant, QUERY_WAIT, find).await
    }

    /// Returns one page of the queues whose names contain `text`.
    pub async fn queues(
        &self,
        tenant: TenantId,
        text: &str,
        order: QueueOrder,
        offset: i64,
    ) -> BrokerResult<Option<Arc<[RankedQueue]>>> {
        let (store, inspection) = (self.store.clone(), self.inspection.clone());
        let (page, text) = ((tenant, text.to_owned(), order, offset), text.to_owned());
        let find = async move {
            inspection.statistics().freshen().await?;
            Ok(store.ranked_queues(tenant, &text, order, (QUEUES_MAX as i64, offset)).await?.into())
        };
        self.caches.queues.get_or_refresh(&page, QUERY_WAIT, find).await
    }

    /// Returns the queues with the most traffic in the last ten minutes, or those with the largest backlog if there was
    /// no traffic.
    pub async fn busiest(&self, tenant: TenantId, limit: i64) -> BrokerResult<Option<Arc<[RankedQueue]>>> {
        let (store, inspection) = (self.store.clone(), self.inspection.clone());
        let find = async move {
            inspection.statistics().freshen().await?;
            let busiest = store.busiest_queues(tenant, Utc::now() - chrono::Duration::minutes(10), limit).await?;
            if !busiest.is_empty() {
                return Ok(busiest.into());
            }
            Ok(store.ranked_queues(tenant, "", QueueOrder::Pending, (limit, 0)).await?.into())
        };
        self.caches.busiest.get_or_refresh(&(tenant, limit), QUERY_WAIT, find).await
    }

    /// Returns the per-minute statistics of at most [`QUEUES_MAX`] queues.
    pub async fn minutes(
        &self,
        tenant: TenantId,
        queues: &[String],
        length: TimeDelta,
        end: DateTime<Utc>,
    ) -> BrokerResult<Option<QueueMinutes>> {
        let mut queues = queues.get(..QUEUES_MAX).unwrap_or(queues).to_vec();
        if queues.is_empty() {
            return Ok(Some((end, Arc::default())));
        }
        queues.sort_unstable();
        let (store, asked) = (self.store.clone(), queues.clone());
        let find = async move {
            Ok((end, store.minutes_of_queues(tenant, &asked, end - length, end - TimeDelta::seconds(1)).await?.into()))
        };
        self.caches.minutes.get_or_refresh(&(tenant, queues, length), QUERY_WAIT, find).await
    }

    /// Returns the per-minute statistics of each broker. Every console page needs them, so this method waits for the
    /// query however slow it is. The result is cached because most pages ask for it twice.
    pub async fn broker_minutes(&self, length: TimeDelta, end: DateTime<Utc>) -> BrokerResult<Vec<BrokerPoint>> {
        let read = |inspection: Inspection| async move {
            let window = Window { from: end - length, to: end - TimeDelta::seconds(1), minutes: 1 };
            inspection.broker_points(&window, None).await
        };
        let timeout = self.store.statement_max();
        match self.caches.broker_minutes.get_or_refresh(&(end, length), timeout, read(self.inspection.clone())).await? {
            Some(minutes) => Ok(minutes),
            None => read(self.inspection.clone()).await,
        }
    }

    /// Reads a queue from the database, bypassing the caches.
    pub async fn queue(&self, name: QueueName<&str>) -> BrokerResult<Option<Queue>> {
        self.inspection.find(name).await
    }

    /// The names of a queue's consumer groups as they are stored now; none if the queue does not exist.
    pub async fn group_names(&self, name: QueueName<&str>) -> BrokerResult<Vec<String>> {
        let Some(queue) = self.queue(name).await? else { return Ok(Vec::new()) };
        Ok(self.store.group_names(queue.id).await?)
    }

    /// Returns the partitions in which a group has the largest backlog, among those whose names contain `text`.
    pub async fn group_partitions(
        &self,
        queue: QueueId,
        group: &str,
        text: &str,
        limit: i64,
    ) -> BrokerResult<Option<Arc<[GroupPosition]>>> {
        let page = (queue, group.to_owned(), text.to_owned(), limit);
        let (store, group, text) = (self.store.clone(), group.to_owned(), text.to_owned());
        let find = async move { Ok(store.positions_of_group(queue, &group, &text, limit).await?.into()) };
        self.caches.places.get_or_refresh(&page, QUERY_WAIT, find).await
    }

    /// Groups the dead letters that match `choice` by similar error message, and counts each group.
    pub async fn causes(&self, choice: &LetterSelection) -> BrokerResult<Option<Arc<[Cause]>>> {
        let (letters, asked) = (self.dead_letters.clone(), choice.clone());
        let find = async move { Ok(letters.causes(&asked).await?.into()) };
        self.caches.causes.get_or_refresh(choice, QUERY_WAIT, find).await
    }

    /// Returns PostgreSQL's statistics about this database.
    pub async fn database(&self) -> BrokerResult<Option<Arc<DatabaseReport>>> {
        let inspection = self.inspection.clone();
        let find = async move { Ok(Arc::new(inspection.database_report().await?)) };
        self.caches.database.get_or_refresh(&(), QUERY_WAIT, find).await
    }

    /// Computes the effect of a seek without performing it. Returns `None` if the queue or partition does not exist.
    pub async fn preview_seek(
        &self,
        group: &str,
        queue: QueueName<&str>,
        partition: Option<&str>,
        to: SeekTo,
    ) -> BrokerResult<Option<SeekPreview>> {
        let Some(queue) = self.queue(queue).await? else { return Ok(None) };
        let group = self.store.group_policy(queue.id, group).await?.map(|(id, _)| GroupId(id));
        let _permit = self.inspection.scan_permit().await?;
        Ok(self.store.preview_seek(queue.id, partition, group, to, PREVIEW_PARTITIONS).await?)
    }

    /// The cached form of [`Console::preview_seek`]. The outer `None` means that the result is not ready yet.
    pub async fn preview_seek_cached(
        &self,
        group: &str,
        queue: QueueName<&str>,
        partition: Option<&str>,
        to: SeekTo,
    ) -> BrokerResult<Option<Option<SeekPreview>>> {
        let seek = (group.to_owned(), queue.to_owned(), partition.map(str::to_owned), to);
        let (console, (group, queue, partition, to)) = (self.clone(), seek.clone());
        let find = async move { console.preview_seek(&group, queue.borrow(), partition.as_deref(), to).await };
        self.caches.previews.get_or_refresh(&seek, QUERY_WAIT, find).await
    }

    /// Returns the precomputed message counts of one queue.
    pub async fn summary(&self, name: QueueName<&str>) -> BrokerResult<Option<QueueSummary>> {
        let inspection = self.inspection.clone();
        let filter = QueueFilter { tenant: name.tenant, queue: Some(name.name.to_owned()), ..QueueFilter::default() };
        let find = async move { Ok(inspection.queues(&filter, false, 1, 0).await?.pop()) };
        Ok(self.caches.summaries.get_or_refresh(&name.to_owned(), QUERY_WAIT, find).await?.flatten())
    }

    /// Returns one page of the dead letters that match `choice`, newest first.
    pub async fn newest_letters(
        &self,
        choice: &LetterSelection,
        limit: i64,
        offset: i64,
    ) -> BrokerResult<Option<Vec<LetterLine>>> {
        let (letters, asked) = (self.dead_letters.clone(), choice.clone());
        let find = async move { letters.page_of(&asked, limit, offset).await };
        self.caches.letters.get_or_refresh(&(choice.clone(), limit, offset), QUERY_WAIT, find).await
    }

    /// Returns the names of those of these dead letters that exist.
    pub async fn letter_names(&self, tenant: TenantId, ids: &[Uuid]) -> BrokerResult<Vec<LetterName>> {
        if ids.is_empty() { Ok(Vec::new()) } else { Ok(self.store.letter_names(tenant, ids).await?) }
    }

    /// Clears the cached results once for a change that a background job, on any broker, has completed at this time.
    pub fn forget_before(&self, change: DateTime<Utc>) {
        let change = change.timestamp_micros();
        if self.caches.forgotten_before.fetch_max(change, Ordering::Relaxed) < change {
            self.forget();
        }
    }

    /// Clears the cached results, so that an operator who has just made a change sees its effect.
    pub fn forget(&self) {
        self.caches.overview.invalidate();
        self.problems.invalidate();
        self.caches.groups.invalidate();
        self.caches.queues.invalidate();
        self.caches.busiest.invalidate();
        self.caches.places.invalidate();
        self.caches.job_searches.invalidate();
        self.caches.jobs.invalidate();
        self.caches.messages.invalidate();
        self.caches.searches.invalidate();
        self.caches.previews.invalidate();
        self.caches.summaries.invalidate();
        self.caches.letters.invalidate();
        self.caches.causes.invalidate();
        self.caches.new_letters.invalidate();
        self.caches.trends.invalidate();
        self.caches.tallies.invalidate();
        self.caches.stream_queries.invalidate();
    }
}
